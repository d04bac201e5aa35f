//! The PID, IPC and UTS modes of a container, which messages carry in the words of the Engine API.

/// Whose namespace a container uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NamespaceMode<'a> {
    /// Its own one.
    Own,
    /// Its own IPC namespace, without `/dev/shm`.
    WithoutShm,
    /// That of the node.
    Host,
    /// That of the container with this name or id.
    Container(&'a str),
}

impl<'a> NamespaceMode<'a> {
    /// Reads a field such as `ipc_mode`.
    ///
    /// ```
    /// use skep_proto::NamespaceMode;
    ///
    /// assert_eq!(NamespaceMode::of("container:db"), NamespaceMode::Container("db"));
    /// assert_eq!(NamespaceMode::of("shareable"), NamespaceMode::Own);
    /// ```
    pub fn of(mode: &'a str) -> Self {
        match mode {
            "host" => Self::Host,
            "none" => Self::WithoutShm,
            _ => mode.strip_prefix("container:").map_or(Self::Own, Self::Container),
        }
    }

    /// The name or id of the other container.
    pub fn container(self) -> Option<&'a str> {
        if let Self::Container(reference) = self { Some(reference) } else { None }
    }
}
