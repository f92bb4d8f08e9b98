//! Faults without an impostor of their own: here a real member is empty, late or killed.

use std::path::Path;
use std::{fs, thread};

use cored_proto::etcdserverpb as pb;

use super::history::ttl_s;
use super::host::{Host, PASSWORD, Session, coredctl, coredctl_at, help, identity_flags};
use super::world::{Machine, World, roster};
use crate::common::Process;
use crate::common::wait::wait_until;

/// Well below the limit on the operations in a transaction.
const KEYS_PER_REVISION: usize = 100;

impl World {
    pub fn any_signal(&mut self) -> i32 {
        if self.random.coin() { libc::SIGKILL } else { libc::SIGTERM }
    }

    /// Reboots two members in turn, whose volumes are mounted after they have started. Then restarts all.
    pub fn reboot_with_late_mounts(&mut self) {
        let first = self.random.index(3);
        for at in [first, (first + 1) % 3] {
            let signal = self.any_signal();
            let host = &mut self.members[at].host;
            host.stop(signal);
            unmount(host);
            host.start();
            self.hold(1000, 3500);
            let port = self.members[at].host.port();
            self.check_is_no_other_cluster(port, "a member without its volume has founded one");
            mount(&self.members[at].host);
            self.wait_for_members();
            self.write();
        }
        self.members.iter_mut().for_each(|it| it.host.stop(libc::SIGKILL));
        self.members.iter_mut().for_each(|it| it.host.start());
    }

    /// All members start without their volumes, and the first never gets its own back.
    pub fn fail_power(&mut self) {
        self.lose_volumes();
        self.members.iter_mut().for_each(|it| it.host.start());
        self.hold(3000, 4000);
        let port = self.members[0].host.port();
        self.check_is_no_other_cluster(port, "members without their volumes have founded one");
        self.members[1..].iter().for_each(|it| mount(&it.host));
    }

    /// The same, and a restore is started, because the cluster seems lost. The volumes are mounted before
    /// it has looked at the members, while it runs, or after it.
    pub fn restore_before_mounts(&mut self) {
        let backup = self.save_backup();
        self.settle();
        self.lose_volumes();
        let flags: Vec<_> = self.members.iter().map(|it| it.host.flags.clone()).collect();
        // With flags that name only itself, a member would be restored on purpose.
        let list = format!("--initial-cluster={}", roster(&self.members));
        self.members[0].host.flags.push(list);
        let init = self.start_restore(&backup);
        self.members[1..].iter().for_each(|it| mount(&it.host));
        if init.is_none() {
            self.wait_until("the cluster has returned", |world| {
                world.members[1].host.page("/readyz").is_some()
            });
            self.members[0].host.start();
        }
        let secret = pb::RangeRequest { key: self.secret.clone().into(), ..<_>::default() };
        for at in 1..3 {
            self.wait_until("the members with volumes serve their data", |world| {
                let mut session = Session::new(world.members[at].host.port(), PASSWORD);
                let response = session.try_call::<pb::RangeResponse>("KV/Range", &secret);
                response.is_ok_and(|it| !it.kvs.is_empty())
            });
        }
        drop(init);
        self.hold(1000, 2000);
        let port = self.members[0].host.port();
        self.check_is_no_other_cluster(port, "a restored member serves beside its cluster");

        // The operator discards the restored data, if there is any.
        let first = &mut self.members[0].host;
        first.stop(libc::SIGKILL);
        fs::remove_dir_all(first.place.data()).expect("removed");
        for (machine, flags) in self.members.iter_mut().zip(flags) {
            machine.host.flags = flags;
        }
        self.members[0].host.start();
    }

    fn lose_volumes(&mut self) {
        for Machine { host, .. } in &mut self.members {
            host.stop(libc::SIGKILL);
            unmount(host);
        }
        let lost = self.members[0].host.place.data().with_extension("volume");
        fs::remove_dir_all(lost).expect("removed");
    }

    /// Starts the members and the restore. Returns that, if it may still be running.
    fn start_restore(&mut self, backup: &Path) -> Option<Process> {
        if help(&["cluster", "init"]).is_some() {
            self.members.iter_mut().for_each(|it| it.host.start());
            let ports: Vec<_> = self.members.iter().map(|it| it.host.port()).collect();
            let mut init = coredctl_at(&ports);
            let init = Process::spawn(init.args(["cluster", "init", "--backup"]).arg(backup));
            self.hold(2000, 9000);
            return Some(init);
        }
        // Before 0.6, one member is restored if the others wait. The restore listens at its peer URL,
        // which must therefore not be a relay's.
        let name = self.members[0].name.clone();
        let url = format!("http://127.0.0.1:{}", self.members[0].host.place.peer);
        let list = format!("{name}={url},{}", roster(&self.members[1..]));
        let identity = identity_flags(&name, &url, &list);
        for Machine { host, .. } in &mut self.members {
            host.flags.push("--initial-cluster-state=existing".into());
            host.flags.push(format!("--initial-cluster={list}"));
        }
        self.members[0].host.flags.extend(identity.clone());
        self.members[1..].iter_mut().for_each(|it| it.host.start());
        let mut restore = coredctl();
        restore.args(["snapshot", "restore", "--bootstrap", "--lanes=2"]).arg(backup);
        restore.args(identity).arg("--data-dir").arg(self.members[0].host.place.data());
        self.run("the first member is restored", &mut restore);
        None
    }

    /// Moves the cluster to three new machines, which start before it knows them.
    pub fn move_to_new_machines(&mut self) {
        let flags = [&self.flags[..], &["--membership=auto".into()]].concat();
        let mut new = Machine::group(&format!("r{}m", self.history.revision), 3, &flags);
        for (machine, old) in new.iter_mut().zip(&self.members) {
            machine.host.flags.push(format!("--advertise-client-urls={}", old.client.url()));
            machine.host.start();
        }
        self.hold(3000, 4000);
        if !self.check_is_no_other_cluster(new[0].host.port(), "new machines have founded one") {
            return;
        }
        self.apply_roster(&roster(&new));
        // The client addresses move with the cluster.
        for (machine, old) in new.iter_mut().zip(&mut self.members) {
            std::mem::swap(&mut machine.client, &mut old.client);
        }
        let _old = std::mem::replace(&mut self.members, new);
        self.wait_for_members();
        self.members.iter().for_each(Machine::reclaim);
    }

    /// Replaces the standby by a new one, and kills that during its first copy.
    pub fn kill_new_standby(&mut self) {
        self.start_new_standby();
        let signal = self.any_signal();
        let first = &mut self.standby[0].host;
        let paths =
            ["checkpoint", "staged/member/checkpoint"].map(|it| first.place.member().join(it));
        wait_until("the standby copies its source", || paths.iter().any(|path| path.exists()));
        first.stop(signal);
        first.start();
        self.wait_for_standby();
    }

    /// Compacts past the standby while it is down.
    pub fn outrun_standby(&mut self) {
        self.standby.iter_mut().for_each(|it| it.host.stop(libc::SIGKILL));
        for _ in 0..3 {
            self.write();
        }
        let compaction = pb::CompactionRequest { revision: self.history.revision, physical: false };
        Session::new(self.ready_port(), PASSWORD).change("KV/Compact", &compaction);
        self.standby.iter_mut().for_each(|it| it.host.start());
    }

    /// Grants leases with a key each while the archiver is down.
    pub fn grant_leases(&mut self, count: usize) {
        let signal = self.any_signal();
        self.archiver.stop(signal);
        let port = self.ready_port();
        let first = self.history.keys.len() as i64;
        let leases: Vec<_> = (first..).take(count).collect();
        thread::scope(|scope| {
            for ids in leases.chunks(KEYS_PER_REVISION) {
                scope.spawn(move || {
                    let mut session = Session::new(port, PASSWORD);
                    for &id in ids {
                        session.change(
                            "Lease/LeaseGrant",
                            &pb::LeaseGrantRequest { id, ttl: ttl_s(id) },
                        );
                    }
                });
            }
        });
        for ids in leases.chunks(KEYS_PER_REVISION) {
            self.create_keys(ids);
        }
        self.settle();
        self.archiver.stop(libc::SIGTERM);
        self.check_archive();
    }
}

/// Leaves an empty mount point in place of the data directory.
fn unmount(host: &Host) {
    let data = host.place.data();
    fs::rename(&data, data.with_extension("volume")).expect("moved");
    fs::create_dir(data).expect("created");
}

/// As with a real mount, the process keeps the files that it has open, and paths lead to the volume.
fn mount(host: &Host) {
    let data = host.place.data();
    let volume = data.with_extension("volume");
    let flags = rustix::fs::RenameFlags::EXCHANGE;
    rustix::fs::renameat_with(rustix::fs::CWD, &volume, rustix::fs::CWD, &data, flags)
        .expect("exchanged");
    let hidden = tempfile::tempdir_in(host.place.directory.path()).expect("a directory").keep();
    fs::rename(volume, hidden).expect("moved");
}
