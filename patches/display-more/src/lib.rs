//! Replaces the crate of the same name, which openraft uses to format log messages. The original depends on a time zone
//! database that takes long to compile, for a function that openraft does not call.
//!
//! Written from scratch with the names that openraft calls. Remove it, and its line in the workspace's manifest, when
//! the original can be built without time zones.
#![forbid(unsafe_code)]

use std::collections::BTreeSet;
use std::fmt;

/// Default maximum number of displayed elements.
const SHOWN: usize = 5;

/// A value that [`fmt::Display`] can show in place of a foreign type.
pub struct Shown<'a, T: ?Sized>(&'a T);

/// Shows the value, or `None`.
pub trait DisplayOptionExt<'a, T: 'a> {
    /// Returns a value that implements `Display`.
    fn display(&'a self) -> Shown<'a, Option<T>>;
}

impl<'a, T: fmt::Display + 'a> DisplayOptionExt<'a, T> for Option<T> {
    fn display(&'a self) -> Shown<'a, Option<T>> {
        Shown(self)
    }
}

impl<T: fmt::Display> fmt::Display for Shown<'_, Option<T>> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(value) => value.fmt(f),
            None => f.write_str("None"),
        }
    }
}

/// Shows `Ok(value)` or `Err(error)`.
pub trait DisplayResultExt<'a, T: 'a, E: 'a> {
    /// Returns a value that implements `Display`.
    fn display(&'a self) -> Shown<'a, Result<T, E>>;
}

impl<'a, T: fmt::Display + 'a, E: fmt::Display + 'a> DisplayResultExt<'a, T, E> for Result<T, E> {
    fn display(&'a self) -> Shown<'a, Result<T, E>> {
        Shown(self)
    }
}

impl<T: fmt::Display, E: fmt::Display> fmt::Display for Shown<'_, Result<T, E>> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Ok(value) => write!(f, "Ok({value})"),
            Err(error) => write!(f, "Err({error})"),
        }
    }
}

/// The elements of a list or set, of which the middle ones are left out when there are many.
pub struct Elements<I> {
    elements: I,
    most: usize,
}

/// Shows the elements of a list.
pub trait DisplaySliceExt<'a, T: 'a> {
    /// Displays the first elements and the last element.
    fn display(&'a self) -> Elements<std::slice::Iter<'a, T>> {
        self.display_n(SHOWN)
    }

    /// Displays at most `most` elements.
    fn display_n(&'a self, most: usize) -> Elements<std::slice::Iter<'a, T>>;
}

impl<'a, T: fmt::Display + 'a> DisplaySliceExt<'a, T> for [T] {
    fn display_n(&'a self, most: usize) -> Elements<std::slice::Iter<'a, T>> {
        Elements { elements: self.iter(), most }
    }
}

/// Shows the elements of a set.
pub trait DisplayBTreeSetExt<'a, T: 'a> {
    /// Displays the first elements and the last element.
    fn display(&'a self) -> Elements<std::collections::btree_set::Iter<'a, T>>;
}

impl<'a, T: fmt::Display + 'a> DisplayBTreeSetExt<'a, T> for BTreeSet<T> {
    fn display(&'a self) -> Elements<std::collections::btree_set::Iter<'a, T>> {
        Elements { elements: self.iter(), most: SHOWN }
    }
}

impl<I: ExactSizeIterator<Item: fmt::Display> + Clone> fmt::Display for Elements<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.elements.len();
        f.write_str("[")?;
        for (position, element) in self.elements.clone().enumerate() {
            let last = position + 1 == count;
            if last || position + 1 < self.most {
                write!(f, "{}{element}", if position == 0 { "" } else { "," })?;
            } else if position + 1 == self.most {
                f.write_str(",..")?;
            }
        }
        f.write_str("]")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_shown_as_openraft_writes_them() {
        assert_eq!((Some(1).display().to_string(), None::<u8>.display().to_string()), ("1".into(), "None".into()));
        let (good, bad): (Result<u8, u8>, Result<u8, u8>) = (Ok(1), Err(2));
        assert_eq!((good.display().to_string(), bad.display().to_string()), ("Ok(1)".into(), "Err(2)".into()));
        let many: Vec<u8> = (1..=8).collect();
        assert_eq!(many.display().to_string(), "[1,2,3,4,..,8]");
        assert_eq!(many.display_n(3).to_string(), "[1,2,..,8]");
        assert_eq!(BTreeSet::from([2, 1]).display().to_string(), "[1,2]");
        assert_eq!(many[..0].display().to_string(), "[]");
    }
}
