//! The tag at the start of a value, by which a reader or a watcher recognizes the write.

/// Length of the tag at the start of a value, which identifies its write: 16 hexadecimal digits.
pub const TAG_BYTES: usize = 16;

/// Writes `tag` over the first [`TAG_BYTES`] of `value`, which must be at least that long.
pub fn write_tag(value: &mut [u8], tag: u64) {
    for (i, byte) in value[..TAG_BYTES].iter_mut().enumerate() {
        *byte = b"0123456789abcdef"[(tag >> (60 - 4 * i)) as usize & 15];
    }
}

pub fn read_tag(value: &[u8]) -> Option<u64> {
    let text = std::str::from_utf8(value.get(..TAG_BYTES)?).ok()?;
    u64::from_str_radix(text, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_survive_the_round_trip() {
        let mut bytes = [b'x'; 20];
        write_tag(&mut bytes, 0x0123_4567_89ab_cdef);
        assert_eq!(&bytes, b"0123456789abcdefxxxx");
        assert_eq!(read_tag(&bytes), Some(0x0123_4567_89ab_cdef));
        assert_eq!(read_tag(b"short"), None);
    }
}
