//! The memory of a large revision.

use super::*;
use crate::watch::NO_MEMORY;

#[test]
fn a_watcher_is_canceled_if_a_revision_does_not_fit_in_memory() {
    let value = "v".repeat(1 << 20);
    // The number of events that are read until the watcher is canceled, or 20.
    let read_events = |fragment, spare_mib: u64| {
        let mut harness = Harness::at(5);
        harness.hub.set_spare_memory_bytes(spare_mib << 20);
        harness.create(pb::WatchCreateRequest { start_revision: 5, fragment, ..on("a") });
        harness.response();
        for sub in 0..20 {
            let Some(&Action::History { watcher, .. }) = harness.actions.front() else {
                assert_eq!(harness.response().cancel_reason, NO_MEMORY);
                return sub;
            };
            harness.action();
            let event = Event::put(&VersionRef { sub, ..version("a", 5, &value) }, None);
            harness
                .call(|hub, _, out| hub.history(watcher, vec![event], (Revision(5), sub + 1), out));
        }
        20
    };
    assert_eq!([0, 18, 40].map(|spare_mib| read_events(false, spare_mib)), [2, 12, 20]);
    assert_eq!([0, 18].map(|spare_mib| read_events(true, spare_mib)), [2, 20]);
}
