//! Reads the state of the system's clock.

/// How well the clock follows a time server.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Synchronization {
    /// Whether a program adjusts the clock.
    pub is_active: bool,
    /// The difference that the kernel still has to correct, in seconds.
    pub offset: f64,
    /// The largest possible error, in seconds. It rises to 16 without adjustments.
    pub max_error: f64,
}

/// `None`: the kernel does not tell.
pub fn synchronization() -> Option<Synchronization> {
    // SAFETY: the structure has only integers, for which zero is valid. With `modes` = 0, the call only writes into it.
    let (state, clock) = unsafe {
        let mut clock: libc::timex = std::mem::zeroed();
        (libc::adjtimex(&raw mut clock), clock)
    };
    (state >= 0).then(|| Synchronization {
        is_active: state != libc::TIME_ERROR && clock.status & libc::STA_UNSYNC == 0,
        offset: clock.offset as f64 / if clock.status & libc::STA_NANO == 0 { 1e6 } else { 1e9 },
        max_error: clock.maxerror as f64 / 1e6,
    })
}
