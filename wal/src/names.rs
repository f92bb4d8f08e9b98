//! The names of a log's files. `00003-000000000017.wal` is segment 17 of log 3.

pub fn file_name(log: u16, segment: u64) -> String {
    name(log, segment, "wal")
}

/// Like [`file_name`], with any of the suffixes that [`parse_name`] describes.
pub(crate) fn name(log: u16, segment: u64, suffix: &str) -> String {
    format!("{log:05}-{segment:012}.{suffix}")
}

/// The log, the segment and the suffix of a file name. The suffix is `wal` for a segment, `spare`
/// for a file that will be reused, and `new` for one that is being created or removed. Returns
/// `None` if the numbers are not formatted as in [`file_name`]. The suffix is not checked.
pub fn parse_name(name: &str) -> Option<(u16, u64, &str)> {
    let (numbers, suffix) = name.split_once('.')?;
    let (log, segment) = numbers.split_once('-')?;
    let log = log.parse().ok()?;
    let segment = segment.parse().ok()?;
    let is_canonical = format!("{log:05}-{segment:012}") == numbers;
    if is_canonical { Some((log, segment, suffix)) } else { None }
}
