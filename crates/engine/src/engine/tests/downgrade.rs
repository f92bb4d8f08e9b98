//! When a member reports that the previous release can read its data.

use cored_store::format_version::{ClusterVersion, Downgrade, Release};
use cored_store::redo;

use super::follower::following;
use super::*;
use crate::control_state::ControlState;

/// A follower of this release.
fn upgraded() -> Node {
    let mut node = following(None);
    node.turn(0, vec![Input::Release { member: 1, release: Release::OWN }]);
    node
}

/// The versions take effect between two ticks.
fn downgrade_through(node: &mut Node, stages: [Downgrade; 2]) {
    for downgrade in stages {
        let version =
            redo::Control::Version(ClusterVersion { release: Release::PREVIOUS, downgrade });
        node.engines[0].apply_control(&version, &mut Effects::default());
    }
}

fn has_newer_formats_after_checkpoint(node: &mut Node) -> bool {
    node.tick(0);
    let build = node.build.take().expect("a checkpoint");
    node.turn(0, vec![Input::Built(Some(build_checkpoint(&build)))]);
    node.settle();
    node.engines[0].stats().has_newer_formats
}

#[test]
fn each_downgrade_needs_a_checkpoint_before_the_older_release_can_start() {
    let mut node = upgraded();
    downgrade_through(&mut node, [Downgrade::Begun, Downgrade::Written]);
    assert!(node.engines[0].stats().has_newer_formats);
    assert!(!has_newer_formats_after_checkpoint(&mut node));
    node.send(0, Request::Checkpoint);
    node.settle();
    assert!(node.build.is_some());
    assert!(!node.engines[0].stats().has_newer_formats, "a later checkpoint changes nothing");
    // The operator requests the downgrade again.
    downgrade_through(&mut node, [Downgrade::Begun, Downgrade::Written]);
    assert!(node.engines[0].stats().has_newer_formats);
    assert!(has_newer_formats_after_checkpoint(&mut node), "it was frozen before those records");
    assert!(!has_newer_formats_after_checkpoint(&mut node));
}

/// The cluster version then stays that of the older release for as long as a member is absent.
#[test]
fn a_canceled_downgrade_still_converts_the_members_data() {
    let mut node = upgraded();
    downgrade_through(&mut node, [Downgrade::Begun, Downgrade::No]);
    assert!(node.engines[0].stats().has_newer_formats);
    assert!(!has_newer_formats_after_checkpoint(&mut node));
}

/// A status has the flag from core 0, and the cluster version that the caller's core has a moment later.
#[test]
fn a_member_has_the_newer_formats_before_it_learns_of_a_downgrade() {
    let mut node = following(None);
    for (release, has_newer_formats) in [(Release::PREVIOUS, false), (Release::OWN, true)] {
        node.engines[0].core.control.version.release = release;
        assert_eq!(node.engines[0].stats().has_newer_formats, has_newer_formats);
    }
}

#[test]
fn an_archiver_is_expected_only_while_the_cluster_version_knows_its_record() {
    let report = Some(redo::ArchiverReport { received_ms: 7, behind_s: 0 });
    let mut node = Node::new(1, 1);
    node.turn(0, vec![Input::Release { member: 1, release: Release::OWN }]);
    node.tick(100);
    node.call(0, Request::Archiver(report)).expect("it is logged");
    let mut rebuilt = ControlState::default();
    node.engines[0].control().controls().for_each(|control| rebuilt.change(&control));
    assert_eq!(rebuilt.archiver, report, "a checkpoint has it");

    // The downgrade is logged, but not in effect yet.
    node.send(0, Request::Downgrade { to: Some(Release::PREVIOUS) });
    assert_eq!(node.call(0, Request::Archiver(report)).err(), Some(Error::Timeout));
    node.settle();
    assert_eq!(node.engines[0].control().archiver, None);
}
