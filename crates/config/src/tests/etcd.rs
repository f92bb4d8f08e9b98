//! Checks that every etcd flag is accepted, including its name in older releases.

use super::*;
use crate::table::Support;

/// Flag names and defaults from etcd 3.7.5: `etcd --help | grep -E '^  --' | sed 's/^  //'`.
const HELP: &str = include_str!("etcd-3.7.5-flags.txt");

/// Flags whose default etcd's help describes instead of stating literally.
const DESCRIBED: &[&str] = &["max-concurrent-streams", "backend-batch-interval", "initial-cluster"];

/// v2 discovery flags that etcd's help still lists but etcd rejects.
const REMOVED: &[&str] = &["discovery", "discovery-proxy"];

#[test]
fn every_etcd_flag_is_accepted_with_the_same_default() {
    let mut count = 0;
    for line in HELP.lines() {
        let (name, default) = line.split_once(' ').unwrap_or((line, ""));
        let name = name.strip_prefix("--").expect("a flag");
        let default = default.trim_matches('\'');
        count += 1;
        if REMOVED.contains(&name) {
            assert_eq!(
                usage(&[&format!("--{name}=")]),
                format!("flag provided but not defined: -{name}")
            );
            continue;
        }
        let flag = table::find(name).unwrap_or_else(|| panic!("--{name} is not known"));
        assert_ne!(flag.support, Support::Own, "{name}");
        if name == "cors" || name == "host-whitelist" {
            assert_eq!(flag.default, "", "etcd lets every website write");
        } else if !default.is_empty() && !DESCRIBED.contains(&name) {
            assert_eq!(flag.default, default, "default of {name}");
        }
        let given = format!("--{name}={}", flag.default);
        assert!(with(&[&given, "--advertise-client-urls=http://a:1"], &[]).is_ok(), "{given}");
    }
    assert_eq!(count, 113, "all but --config-file, --version and --help");
}

#[test]
fn tracing_flags_only_warn() {
    let flags = ["--enable-distributed-tracing", "--experimental-distributed-tracing-address=a:1"];
    let (_, notices) = with(&flags, &[]).expect("accepted");
    assert_eq!(notices.iter().filter(|notice| notice.level == Level::Warn).count(), 2);
}

#[test]
fn no_effect_flags_are_accepted_and_logged() {
    let noted = |arguments: &[&str]| {
        let (_, notices) = with(arguments, &[]).expect("accepted");
        let notices = notices.into_iter().filter(|notice| notice.key == "flag");
        notices.map(|notice| notice.value).collect::<Vec<_>>()
    };
    let text = "--unsafe-no-fsync: Every write is on the disk before it is acknowledged.";
    assert_eq!(noted(&["--unsafe-no-fsync"]), [text]);
    assert_eq!(noted(&["--unsafe-no-fsync=F", "--snapshot-count=10000"]), [""; 0]);
}

#[test]
fn flag_names_from_older_releases_are_accepted() {
    let old = "experimental-watch-progress-notify-interval";
    let interval = |arguments: &[&str], environment: &[(&str, &str)]| {
        with(arguments, environment).expect("valid").0.watch_progress_interval.as_secs()
    };
    assert_eq!(interval(&[&format!("--{old}=7s")], &[]), 7);
    assert_eq!(interval(&[&format!("--{old}"), "7s"], &[]), 7);
    assert_eq!(interval(&[], &[("ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL", "7s")]), 7);
    let variable = "ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL";
    assert_eq!(
        interval(&[], &[(variable, "7s"), ("ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL", "8s")]),
        8
    );
    assert_eq!(interval(&[], &[(variable, "x")]), 600, "etcd starts, because it ignores this name");
    assert!(with(&["--experimental-initial-corrupt-check"], &[]).is_ok());
    assert_eq!(
        usage(&["--experimental-name=a"]),
        "flag provided but not defined: -experimental-name"
    );
}

#[test]
fn feature_gate_errors_match_etcd() {
    let rejected = |gates: &str| {
        let line = usage(&["--feature-gates", gates]);
        let head = format!("invalid value {gates:?} for flag -feature-gates: ");
        line.strip_prefix(&head).expect("the flag and its value").to_owned()
    };
    assert!(with(&["--feature-gates=CompactHashCheck=true,AllBeta=false"], &[]).is_ok());
    assert!(with(&["--feature-gates=NonBlockingDefrag=false"], &[]).is_ok());
    assert_eq!(rejected("Foo=true"), "unrecognized feature gate: Foo");
    assert_eq!(rejected("Foo=true,AllBeta"), "missing bool value for AllBeta");
    assert_eq!(
        rejected("AllBeta=x"),
        "invalid value of AllBeta=x, err: strconv.ParseBool: parsing \"x\": invalid syntax"
    );
}

#[test]
fn feature_gates_decide_when_members_compare_their_data() {
    let config = |arguments: &[&str]| with(arguments, &[]).expect("valid").0;
    let of = |arguments: &[&str]| {
        let config = config(arguments);
        let is_on = config.features.has(crate::INITIAL_CORRUPT_CHECK);
        (is_on, config.compact_hash_check_time.map(|time| time.as_secs()))
    };
    assert_eq!(of(&[]), (false, Some(60)));
    assert_eq!(of(&["--compact-hash-check-time=5s"]), (false, Some(5)));
    let gates = "--feature-gates=CompactHashCheck=true, InitialCorruptCheck = 1";
    assert_eq!(of(&[gates, "--compact-hash-check-time=5s"]), (true, Some(5)));
    assert_eq!(of(&["--feature-gates=AllAlpha=true,CompactHashCheck=false"]), (true, None));
    let twice =
        ["--feature-gates=InitialCorruptCheck=true", "--feature-gates=CompactHashCheck=false"];
    assert_eq!(of(&twice), (true, None));
    let older =
        ["--experimental-initial-corrupt-check", "--experimental-compact-hash-check-enabled=false"];
    assert_eq!(of(&older), (true, None));
    let both = [older[0], "--feature-gates=InitialCorruptCheck=false"];
    assert_eq!(of(&both), (false, Some(60)), "the newer flag wins");
    assert_eq!(config(&[]).corrupt_check_time, None);
    let time = config(&["--corrupt-check-time=1h"]).corrupt_check_time;
    assert_eq!(time.map(|time| time.as_secs()), Some(3600));
    let zero = "--compact-hash-check-time=0s";
    assert_eq!(invalid(&[zero]), "--compact-hash-check-time must be >0 (set to 0s)");
}
