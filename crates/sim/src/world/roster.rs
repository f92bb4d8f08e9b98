//! Runs with `--membership auto` (R18). Every host that has no running member has the server's own
//! [`Applicant`], whose flags name all hosts. Disks are wiped and rosters applied at any time.
//!
//! Besides all other checks: `cluster init` is always rejected, no member is removed unless it was wiped or left
//! out of a roster, and the membership reaches the roster once the faults end.

use std::collections::{BTreeMap, BTreeSet};

use cored_engine::lane::Voters;
use cored_engine::request::{MemberChange, Request};
use cored_engine::{Application, Input, Invitation};
use cored_handshake::{Applicant, ClusterInfo, Greeter, Hello, Kind, PeerState, check_application};
use cored_proto::etcdserverpb as pb;
use cored_store::cluster::Members;
use cored_store::redo::Configuration;
use cored_wal::testing::Crash;

use super::finish::EarlyStop;
use super::{CoreIndex, World};
use crate::member::Member;
use crate::trace::Actor;

const EXTRA_HOSTS: u64 = 3;

/// Every roster of the random phase tolerates the loss of one member.
const ROSTER_MIN: usize = 3;

/// Each member that there has ever been slows the run down.
const MEMBERS_MAX: usize = 20;

/// Without faults, the roster is reached within this many ticks of 100 ms.
const TICKS_MAX: usize = 600;

/// A client's request can fail without faults, because some have an outdated permit.
const REQUEST_TRIES: usize = 20;

/// Hosts are numbered from 1, like the first members, which run on them.
#[derive(Default)]
pub(super) struct Hosts {
    count: u64,
    /// The index of each host's latest member.
    members: BTreeMap<u64, usize>,
    applicants: BTreeMap<u64, Applicant>,
    /// The hosts on which no applicant starts.
    powered_off: BTreeSet<u64>,
    /// The hosts that some roster has left out.
    unwanted: BTreeSet<u64>,
    /// The IDs of the directories that were wiped, and of the applicants that were restarted.
    lost: BTreeSet<u64>,
    /// The ID that each applicant's directory will have.
    directory_ids: BTreeMap<u64, u64>,
    /// Earlier memberships may not have tolerated another loss.
    tolerant_version: u64,
    /// By the index of the sender and the host.
    invitations: BTreeMap<(usize, u64), Invitation>,
}

/// A host's entry in a roster.
pub(super) fn entry(host: u64) -> pb::Member {
    let peer_ur_ls = vec![format!("http://host-{host}")];
    pb::Member { name: format!("host-{host}"), peer_ur_ls, ..pb::Member::default() }
}

fn host_at(urls: &[String]) -> u64 {
    urls[0].trim_start_matches("http://host-").parse().expect("the URL of an entry")
}

impl Hosts {
    pub(super) fn new(members: usize) -> Hosts {
        let count = members as u64 + EXTRA_HOSTS;
        Hosts { count, members: (1..).zip(0..members).collect(), ..Hosts::default() }
    }

    /// Call with each new committed membership.
    pub(super) fn record_change(&mut self, before: &Configuration, after: &Configuration) {
        for member in &before.members {
            let stays = after.members.iter().any(|it| it.id == member.id);
            let is_unwanted = self.unwanted.contains(&host_at(&member.peer_ur_ls));
            assert!(
                stays || is_unwanted || self.is_lost(before, member.id),
                "member {} is removed, although it has its data and is in every roster",
                member.id
            );
        }
        if !self.tolerates_a_loss(before) {
            self.tolerant_version = after.version;
        }
    }

    fn is_lost(&self, list: &Configuration, member: u64) -> bool {
        list.directory_ids.get(&member).is_some_and(|directory| self.lost.contains(directory))
    }

    fn tolerates_a_loss(&self, list: &Configuration) -> bool {
        Voters::from(list).voters.len() >= ROSTER_MIN
            && list.directory_ids.len() == list.members.len()
            && !list.members.iter().any(|it| self.is_lost(list, it.id))
    }
}

impl World {
    /// Applies a random roster, or wipes a random host if the quorum can do without it.
    pub(super) fn disturb_roster(&mut self) {
        if self.members.len() >= MEMBERS_MAX {
            return;
        }
        if self.random.one_in(3) {
            let roster = self.any_roster();
            let place = self.any_core();
            self.send_roster(&roster, place);
            return;
        }
        let listed = &self.configuration.members;
        let victim = listed[self.random.index(listed.len())].clone();
        let knows = |id: &u64| {
            self.members[*id as usize - 1].wal.durable_version() >= self.hosts.tolerant_version
        };
        let voters = Voters::from(&self.configuration).voters;
        let is_tolerated =
            self.hosts.tolerates_a_loss(&self.configuration) && voters.iter().all(knows);
        // Any other new member may be getting its vote right now.
        let member = &self.members[victim.id as usize - 1];
        if is_tolerated
            || member.is_joining()
            || self.running_member(host_at(&victim.peer_ur_ls)).is_none()
        {
            self.wipe(host_at(&victim.peer_ur_ls));
        }
    }

    fn any_roster(&mut self) -> BTreeSet<u64> {
        let size = ROSTER_MIN + self.random.index(3);
        self.any_hosts(size, &BTreeSet::new())
    }

    fn any_hosts(&mut self, count: usize, except: &BTreeSet<u64>) -> BTreeSet<u64> {
        let mut hosts = BTreeSet::new();
        while hosts.len() < count {
            let host = 1 + self.random.below(self.hosts.count);
            if !except.contains(&host) {
                hosts.insert(host);
            }
        }
        hosts
    }

    /// Returns the request's ID, unless the cluster version does not allow it yet.
    fn send_roster(&mut self, roster: &BTreeSet<u64>, (member, core): CoreIndex) -> Option<u64> {
        self.hosts.unwanted.extend((1..=self.hosts.count).filter(|host| !roster.contains(host)));
        let change = MemberChange::Apply(roster.iter().copied().map(entry).collect());
        if !self.members[member].cores[core].engine.version().release.is_supported() {
            return None;
        }
        Some(self.send_request_to((member, core), 0, Request::Members(change)))
    }

    fn running_member(&self, host: u64) -> Option<usize> {
        self.hosts.members.get(&host).copied().filter(|at| !self.members[*at].is_removed)
    }

    /// Kills the host's process, and empties its disk.
    fn wipe(&mut self, host: u64) {
        self.log(Actor::Network, format_args!("host {host} loses its disk"));
        self.hosts.applicants.remove(&host);
        self.hosts.lost.extend(self.hosts.directory_ids.remove(&host));
        if let Some(at) = self.running_member(host) {
            self.hosts.lost.insert(self.members[at].directory.identity().directory_id);
            self.members[at].is_removed = true;
            self.crash(at, Crash::Kill);
        }
        self.try_to_init(host, &BTreeSet::new());
    }

    /// The host's applicant, which starts now if nothing runs there.
    fn applicant(&mut self, host: u64) -> Option<&mut Applicant> {
        if self.running_member(host).is_some() || self.hosts.powered_off.contains(&host) {
            return None;
        }
        let Hosts { count, applicants, directory_ids, .. } = &mut self.hosts;
        Some(applicants.entry(host).or_insert_with(|| {
            let directory_id = self.random.number() | 1;
            directory_ids.insert(host, directory_id);
            let first = Members { directory_id, ..initial_cluster(*count, host) };
            Applicant::new(first, true)
        }))
    }

    /// Sends `cluster init` to the host's applicant. Some host always has data, so it must reject that.
    fn try_to_init(&mut self, host: u64, unreachable: &BTreeSet<u64>) {
        let Some(applicant) = self.applicant(host).cloned() else { return };
        let hello = Hello::without_id(Kind::Join);
        let silent = || PeerState::Unknown("does not respond".to_owned());
        let decision = applicant.decide(|other| match self.running_member(other.id) {
            _ if unreachable.contains(&other.id) => silent(),
            Some(at) => {
                let greeter = &self.members[at].transport.greeter;
                PeerState::of(&greeter.reply_to_join(&hello), Some(cluster_info(greeter)))
            }
            None => match self.applicant(other.id) {
                Some(other) => PeerState::of(&other.accept(&hello), None),
                None => silent(),
            },
        });
        assert!(decision.is_err(), "host {host} founds a second cluster");
    }

    pub(super) fn queue_invitation(&mut self, from: usize, invitation: Invitation) {
        if self.settings.has_roster {
            let host = host_at(&invitation.peer_urls);
            self.hosts.invitations.entry((from, host)).or_insert(invitation);
        }
    }

    /// Delivers some of a member's invitations. They reach applicants even from an isolated leader.
    pub(super) fn send_invitations(&mut self, from: usize) {
        let own = (from, 0)..=(from, u64::MAX);
        let due: Vec<_> =
            self.hosts.invitations.extract_if(own, |_, _| self.random.coin()).collect();
        for ((_, host), invitation) in due {
            let greeter = self.members[from].transport.greeter.clone();
            let Some(applicant) = self.applicant(host) else { continue };
            let reply = applicant.accept(&greeter.hello(0, Kind::Join));
            let bytes = applicant.receive_invitation(cluster_info(&greeter));
            if let Some((members, _)) = applicant.admission().cloned() {
                self.start_admitted(host, &members);
            }
            let name = check_application(&invitation, &bytes).expect("the invited applicant");
            let member = pb::Member { id: self.members.len() as u64 + 1, name, ..entry(host) };
            let directory_id = reply.data_identity.own;
            let application = Application { member, directory_id, version: invitation.version };
            self.input((from, 0), Input::Application(Box::new(application)));
        }
    }

    fn start_admitted(&mut self, host: u64, members: &Members) {
        let Members { own_id, directory_id, ref configuration, .. } = *members;
        self.log(Actor::Member(own_id), format_args!("is admitted on host {host}"));
        let at = own_id as usize - 1;
        assert!(!self.members[at].has_started(), "member {own_id} gets a second data directory");
        let sizes = self.members[at].sizes;
        self.members[at] = Member::with_directory_id(
            own_id,
            directory_id,
            configuration,
            self.lanes,
            sizes,
            &mut self.random,
        );
        self.members[at].joins = self.random.coin();
        self.hosts.applicants.remove(&host);
        self.hosts.members.insert(host, at);
        self.start(at);
        if self.has_faults() {
            self.apply_faults();
        }
    }

    /// Runs until the roster is reached, and all members run and vote.
    pub(super) fn reach_roster(&mut self) -> Result<(), EarlyStop> {
        for _ in 0..TICKS_MAX {
            self.run_until_idle()?;
            let leader = self.leader().expect("there is a leader after all work");
            let voters = Voters::from(&self.configuration).voters;
            if self.members[leader].cores[0].engine.control().roster.is_empty()
                && self.configuration.joining.is_empty()
                && self.present().map(|at| self.members[at].id).eq(voters)
            {
                return Ok(());
            }
            self.stop_stranded_members();
            self.tick_all(100);
        }
        Err(self.stuck("the membership does not reach the roster").into())
    }

    pub(super) fn listed_hosts(&self) -> BTreeSet<u64> {
        self.configuration.members.iter().map(|it| host_at(&it.peer_ur_ls)).collect()
    }

    /// Retries the request at the members that are not `silent`, until it succeeds.
    fn apply_roster(&mut self, roster: &BTreeSet<u64>, silent: &[usize]) -> Result<(), EarlyStop> {
        for _ in 0..REQUEST_TRIES {
            let others: Vec<_> = self.present().filter(|at| !silent.contains(at)).collect();
            let member = others[self.random.index(others.len())];
            if let Some(id) = self.send_roster(roster, (member, 0)) {
                self.work_until("a roster gets no response", |it| !it.pending.contains_key(&id))?;
                if !self.failed_requests.contains(&id) {
                    return Ok(());
                }
            }
            self.work_for(100)?;
        }
        Err(self.stuck("a change of the roster keeps failing").into())
    }

    /// Applies and returns a roster of any size without the `silent` members. Some of those lose their
    /// disks instead, and their hosts may be in it.
    pub(super) fn apply_roster_without(
        &mut self,
        silent: &[usize],
    ) -> Result<BTreeSet<u64>, EarlyStop> {
        let mut omitted = BTreeSet::new();
        for host in 1..=self.hosts.count {
            if !self.running_member(host).is_some_and(|at| silent.contains(&at)) {
                continue;
            }
            if self.random.one_in(4) {
                self.wipe(host);
            } else {
                omitted.insert(host);
            }
        }
        let size = 1 + self.random.index(ROSTER_MIN + 1);
        let roster = self.any_hosts(size, &omitted);
        self.apply_roster(&roster, silent)?;
        Ok(roster)
    }

    /// Lets a cluster with a roster tolerate a loss again, as the other scenarios expect.
    pub(super) fn restore_roster_size(&mut self) -> Result<(), EarlyStop> {
        if !self.settings.has_roster {
            return Ok(());
        }
        if self.listed_hosts().len() < ROSTER_MIN {
            let roster = self.any_roster();
            self.apply_roster(&roster, &[])?;
        }
        self.reach_roster()
    }

    /// Applies a roster while its new hosts are off, which must cost no member. Then they start, and
    /// the membership must become exactly that roster.
    pub(super) fn run_roster_scenario(&mut self) -> Result<(), EarlyStop> {
        self.reach_roster()?;
        let before = self.listed_hosts();
        let roster = self.any_roster();
        self.hosts.powered_off = &roster - &before;
        self.apply_roster(&roster, &[])?;
        self.be_idle()?;
        if !self.hosts.powered_off.is_empty() && self.listed_hosts() != before {
            return Err(self.stuck("a roster with absent members changes the membership").into());
        }
        self.hosts.powered_off.clear();
        self.reach_roster()?;
        if self.listed_hosts() != roster {
            return Err(self.stuck("the membership is not the roster").into());
        }
        Ok(())
    }

    /// Wipes so many voters that the rest are no quorum, possibly while the roster changes. Whether or
    /// not the applicants reach the survivors, nobody may found a cluster, be admitted, or lead.
    pub(super) fn wipe_majority(&mut self) -> Result<(), EarlyStop> {
        if self.random.coin() {
            let roster = self.any_roster();
            let place = self.any_core();
            self.send_roster(&roster, place);
            (0..self.random.below(30)).try_for_each(|_| self.work_for(100))?;
        }
        // Only one host is kept, because a change in flight could make a quorum of two.
        let voters = Voters::from(&self.configuration).voters;
        let survivor = voters[self.random.index(voters.len())] as usize - 1;
        let (kept, wiped): (BTreeSet<u64>, BTreeSet<u64>) =
            (1..=self.hosts.count).partition(|host| self.running_member(*host) == Some(survivor));
        wiped.iter().for_each(|host| self.wipe(*host));
        wiped.iter().for_each(|host| self.try_to_init(*host, &kept));
        (0..50).try_for_each(|_| self.work_for(100))?;
        if self.leader().is_some() || self.present().count() > 1 {
            return Err(self.stuck("a cluster without a quorum repairs itself").into());
        }
        Ok(())
    }
}

fn cluster_info(greeter: &Greeter) -> ClusterInfo {
    ClusterInfo::decode(&greeter.cluster_info()).expect("valid")
}

/// What the flags of `host` describe.
fn initial_cluster(count: u64, host: u64) -> Members {
    let members = (1..=count).map(|id| pb::Member { id, ..entry(id) }).collect();
    let configuration = Configuration { members, ..Configuration::default() };
    Members { cluster_id: 1, own_id: host, directory_id: 0, configuration }
}
