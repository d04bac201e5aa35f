//! Formats sizes in the same way for all programs that show them.

/// Formats bytes in decimal units with three digits, as in lists of images: `1.23MB`.
pub fn decimal_size(bytes: f64) -> String {
    size(bytes, 1000.0, &["B", "kB", "MB", "GB", "TB", "PB"], 3)
}

/// Formats bytes in binary units, as for memory: `1.5GiB`.
pub fn binary_size(bytes: f64) -> String {
    size(bytes, 1024.0, &["B", "KiB", "MiB", "GiB", "TiB", "PiB"], 4)
}

fn size(mut bytes: f64, base: f64, units: &[&str], digits: usize) -> String {
    let mut unit = 0;
    while bytes >= base && unit + 1 < units.len() {
        bytes /= base;
        unit += 1;
    }
    let whole = bytes.trunc().to_string().len();
    let mut text = format!("{bytes:.*}", digits.saturating_sub(whole));
    if text.contains('.') {
        text.truncate(text.trim_end_matches('0').trim_end_matches('.').len());
    }
    text + units.get(unit).copied().unwrap_or_default()
}
