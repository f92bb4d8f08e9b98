//! What `coredctl` does without a server.
//!
//! The tests of the root package run that binary too. Cargo builds it only for a test of this
//! package, so this one has the name of theirs: `cargo test --test integration` selects both.

use std::process::Command;

use age::secrecy::ExposeSecret as _;

#[test]
fn a_mistaken_url_or_key_is_rejected_and_creates_nothing() {
    let directory = tempfile::tempdir().expect("a directory");
    for (arguments, text) in [
        ("archive gs://bucket/prefix", "expected a path or s3://"),
        ("archive s3:/bucket/prefix", "expected a path or s3://"),
        ("archive s3:///prefix", "expected a path or s3://"),
        ("archive s3://bucket/a//b", "empty path segment"),
        ("archive local --key-file /dev/null", "requires an s3:// URL"),
        ("archive list s3://bucket --key-file /dev/null", "not a key"),
        ("snapshot save s3://bucket", "has no name"),
        ("snapshot save s3://bucket/prefix/", "has no name"),
        ("snapshot save local --key-file /dev/null", "requires an s3:// URL"),
        ("snapshot restore https://example.com/backup", "expected a path or s3://"),
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_coredctl"));
        command.env_clear().env("AWS_ENDPOINT_URL", "http://127.0.0.1:1");
        command.env("AWS_ACCESS_KEY_ID", "id").env("AWS_SECRET_ACCESS_KEY", "secret");
        command.current_dir(directory.path()).args(arguments.split(' '));
        let output = command.output().expect("it runs");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(128) && error.contains(text), "{arguments}: {error}");
    }
    assert_eq!(directory.path().read_dir().expect("a directory").count(), 0);
}

#[test]
fn a_key_file_is_read_however_it_was_saved() {
    #[expect(deprecated, reason = "`age-keygen` makes such keys by default")]
    let key = age::x25519::Identity::generate().to_string();
    let text = format!("\u{feff}# created\r\n  {} ", key.expose_secret());
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for content in [text.as_bytes(), &utf16] {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, content).expect("written");
        let mut command = Command::new(env!("CARGO_BIN_EXE_coredctl"));
        command.env_clear().env("AWS_ENDPOINT_URL", "http://127.0.0.1:1");
        command.env("AWS_ACCESS_KEY_ID", "a").env("AWS_SECRET_ACCESS_KEY", "b");
        // The URL is checked after the key, and before any request.
        command.args(["snapshot", "status", "s3://bucket", "--key-file"]).arg(file.path());
        let output = command.output().expect("it runs");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(error.contains("has no name"), "{error}");
    }
}

#[test]
fn a_first_mistake_gets_a_hint() {
    for (arguments, text) in [
        ("histroy a", "Did you mean `history`?"),
        ("lease grnat 5", "Did you mean `grant`?"),
        ("get a --prefx", "Did you mean `--prefix`?"),
        ("get a", "Error: cannot connect: connection refused at 127.0.0.1:1, 127.0.0.1:2"),
        ("get a --command-timeout 300ms", "Error: context deadline exceeded"),
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_coredctl"));
        command.env_clear().env("ETCDCTL_ENDPOINTS", "127.0.0.1:1,127.0.0.1:2");
        let output = command.args(arguments.split(' ')).output().expect("it runs");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains(text), "{arguments}: {error}");
    }
}
