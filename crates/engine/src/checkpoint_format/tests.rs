use cored_store::format_version::Release;
use cored_store::mvcc::checkpoint::{BlockRef, Contents, Delta, SegmentId, SegmentRef};
use cored_store::types::Revision;

use super::{Manifest, ManifestError, Snapshot};
use crate::lane::Cut;

fn manifest() -> Manifest {
    let block = |first_key: &[u8]| BlockRef {
        file: 3,
        offset: 4096,
        len: 70_000,
        crc: 0xdead_beef,
        hash: 0xfeed,
        first_key: first_key.to_vec().into(),
        long_key: None,
        keys: 10,
        live: 9,
        versions: 12,
        leased: 1,
        bytes: 65_000,
        oldest: Revision(2),
        latest: Revision(40),
        garbage_from: Revision::MAX,
    };
    Manifest {
        number: 7,
        cluster: 1,
        member: 2,
        at: Revision(41),
        others: 6,
        compacted: Revision(5),
        cuts: vec![Cut { index: 9, term: 2 }, Cut { index: 0, term: 0 }],
        term: Some(4),
        control: "records".into(),
        contents: Contents {
            blocks: vec![block(b""), block(b"m")],
            deltas: vec![Delta {
                blocks: vec![block(b"d")],
                compacted: Revision(5),
                index_bytes: 9,
            }],
            segments: vec![SegmentRef {
                number: 4,
                id: SegmentId::decode(77),
                file: 2,
                offset: 0,
                len: 5_000,
                crc: 8,
            }],
        },
    }
}

#[test]
fn a_manifest_round_trips() {
    let mut manifest = manifest();
    assert_eq!(Manifest::decode(&manifest.encode()).as_ref(), Ok(&manifest));
    manifest.contents.segments.iter_mut().for_each(|segment| segment.id = None);
    assert_eq!(Manifest::decode(&manifest.encode()), Ok(manifest));
    let empty = Manifest::default();
    assert_eq!(Manifest::decode(&empty.encode()), Ok(empty));
}

#[test]
fn the_oldest_release_reads_only_a_manifest_without_a_term() {
    let decode = |manifest: &Manifest| Release::OLDEST.run(|| Manifest::decode(&manifest.encode()));
    let mut older = Manifest { term: None, ..manifest() };
    older.contents.deltas.clear();
    assert_eq!(decode(&older).as_ref(), Ok(&older));
    assert_eq!(decode(&manifest()), Err(ManifestError::Newer { found: 5 }));
    assert!(Manifest::allows_term(Release::OWN) && !Manifest::allows_term(Release::OLDEST));
}

#[test]
fn bit_flips_and_truncation_are_detected() {
    let bytes = manifest().encode();
    for bit in 0..bytes.len() * 8 {
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(Manifest::decode(&flipped).is_err(), "bit {bit}");
    }
    for len in 0..bytes.len() {
        assert!(Manifest::decode(&bytes[..len]).is_err(), "{len} bytes");
    }
    let longer = [&bytes[..], b"x"].concat();
    assert!(Manifest::decode(&longer).is_err());
}

#[test]
fn another_format_is_reported_with_its_version() {
    let decode = |version| {
        let mut bytes = manifest().encode();
        bytes[12] = version;
        let crc = crc32c::crc32c(&bytes[12..]);
        bytes[8..12].copy_from_slice(&crc.to_le_bytes());
        Manifest::decode(&bytes)
    };
    assert_eq!(decode(9), Err(ManifestError::Newer { found: 9 }));
    assert_eq!(decode(3), Err(ManifestError::Older { found: 3 }));
    assert_eq!(Manifest::decode(b"something else"), Err(ManifestError::Foreign));
}

#[test]
fn a_backup_header_locates_its_blocks() {
    let snapshot = Snapshot::of(&manifest());
    let head = snapshot.head();
    assert_eq!(Snapshot::decode(&head), Ok(snapshot.clone()));
    let (first, second) =
        (&snapshot.manifest.contents.blocks[0], &snapshot.manifest.contents.blocks[1]);
    assert_eq!((first.file, first.offset), (0, head.len() as u64));
    assert_eq!(second.offset, (first.offset + 70_000).next_multiple_of(4096));
    let segment = snapshot.manifest.contents.segments[0];
    let third = &snapshot.manifest.contents.deltas[0].blocks[0];
    assert_eq!((third.file, third.offset), (0, (second.offset + 70_000).next_multiple_of(4096)));
    assert_eq!((segment.file, segment.offset), (0, (third.offset + 70_000).next_multiple_of(4096)));
    assert_eq!(snapshot.bytes, segment.offset + 8192);

    let end = head.iter().rposition(|byte| *byte != 0).expect("not all zero") + 1;
    for bit in 0..end * 8 {
        let mut flipped = head.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(Snapshot::decode(&flipped).is_err(), "bit {bit}");
    }
    for len in 0..end {
        assert!(Snapshot::decode(&head[..len]).is_err(), "{len} bytes");
    }
}
