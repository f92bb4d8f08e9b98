//! Formats the lists in a record's text, truncated so that the record fits on one line.

use std::fmt;

/// Longer lists are truncated to this many items.
const ITEMS_MAX: usize = 8;

/// Writes the first items of a list, and the number omitted.
pub(super) fn list<T>(
    out: &mut fmt::Formatter<'_>,
    mut items: impl Iterator<Item = T>,
    show: impl Fn(&mut fmt::Formatter<'_>, T) -> fmt::Result,
) -> fmt::Result {
    for (number, item) in items.by_ref().take(ITEMS_MAX).enumerate() {
        if number > 0 {
            out.write_str(", ")?;
        }
        show(out, item)?;
    }
    match items.count() {
        0 => Ok(()),
        more => write!(out, " and {more} more"),
    }
}
