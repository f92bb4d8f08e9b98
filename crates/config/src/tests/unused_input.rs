//! Settings that a member would misread or ignore.

use super::*;

#[test]
fn durations_take_days_in_flags_variables_and_files() {
    let day = Duration::from_hours(24);
    let flags =
        ["--corrupt-check-time=1d", "--auth-token-ttl=1d", "--auto-compaction-retention=1d"];
    let variables = [
        ("ETCD_CORRUPT_CHECK_TIME", "1d"),
        ("ETCD_AUTH_TOKEN_TTL", "1d"),
        ("ETCD_AUTO_COMPACTION_RETENTION", "1d"),
    ];
    let yaml = "corrupt-check-time: 1d\nauth-token-ttl: 1d\nauto-compaction-retention: 1d";
    for read in [with(&flags, &[]), with(&[], &variables), file::file(yaml, &[])] {
        let (config, _) = read.expect("valid");
        assert_eq!(config.corrupt_check_time, Some(day));
        assert_eq!(config.auth_token_ttl, day);
        assert_eq!(config.auto_compaction, Some(Retention::Period { ms: 86_400_000 }));
    }
    let error = invalid(&["--auto-compaction-mode=revision", "--auto-compaction-retention=1d"]);
    assert!(error.contains("CompactionRetention"), "{error}");
}

#[test]
fn quotes_and_white_space_name_no_other_directory_or_prefix() {
    for variable in ["ETCD_DATA_DIR", "ETCD_WAL_DIR"] {
        for value in ["data ", " data", "\"data\"", "'data'", "\u{feff}data", "data\u{a0}"] {
            let read = with(&[], &[(variable, value)]);
            let is_rejected =
                matches!(read, Err(EarlyExit::Invalid(Error::PaddedDirectory { .. })));
            assert!(is_rejected, "{variable}={value:?}");
        }
    }
    assert!(invalid(&["--audit-prefixes=/a/, /b/"]).contains("white space"));
    assert_eq!(config(&["--data-dir=./ data /"]).data_dir, PathBuf::from("./ data /"));
}

#[test]
fn a_setting_of_a_feature_that_is_off_gets_a_warning() {
    let warnings = |flags: &[&str]| -> Vec<String> {
        let (_, notices) = with(flags, &[]).expect("valid");
        notices.into_iter().filter(|it| it.level == Level::Warn).map(|it| it.value).collect()
    };
    assert_eq!(warnings(&["--follow-password=secret"]), ["--follow-password needs --follow"]);
    assert_eq!(
        warnings(&["--discovery-srv-name=a"]),
        ["--discovery-srv-name needs --discovery-srv"]
    );
    assert_eq!(warnings(&["--auth-token=jwt,sign-method=HS256,priv-key=a,tll=1m"]), ["tll"]);
    assert_eq!(warnings(&["--auth-token=simple,ttl=1m"]), ["ttl"]);
    assert_eq!(warnings(&["--follow=a:1", "--follow-user=a:b"]), [""; 0]);
    assert_eq!(warnings(&["--discovery-dial-timeout=2000ms"]), [""; 0]);
}
