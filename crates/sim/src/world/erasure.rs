//! Erases a stretch of a member's log, which then looks like free space. The member must reject that
//! log, or recover all that it had (R15).

use cored_disk::logs::Logs;
use cored_disk::{EXIT_CORRUPT, Error};
use cored_wal::testing::{Crash, MemoryDisk};
use cored_wal::{BLOCK_BYTES, Log, Options, Owner};

use super::World;
use crate::data_directory::{DataDirectory, StartupInput};
use crate::violation::Violation;
use crate::wal_model::WalModel;

const SECTOR_BYTES: usize = 512;

impl World {
    /// Works on a copy of the member's directory.
    pub(super) fn erase_part_of_a_log(&mut self) -> Result<(), Violation> {
        let at = self.any_member();
        let member = &self.members[at];
        let sizes = member.sizes;
        let start = |directory: &DataDirectory| -> Result<WalModel, Error> {
            let checkpoints = directory.checkpoints(sizes)?;
            let checkpoint = checkpoints.checkpoint();
            let state = &match checkpoint {
                Some(_) => checkpoints.state()?,
                None => self.plan.first_state(),
            };
            let cores = directory.identity().logs.len() as u16;
            let input = StartupInput { state, checkpoint, cores, sizes, is_forced: false };
            let Logs { recovery, .. } = member.release.run(|| directory.start(input))?;
            Ok(WalModel::recovered(&recovery.lanes, 0))
        };
        let sealed = member.directory.crash(Crash::Kill);
        let had = start(&sealed).expect("the directory is intact");
        let corrupt = sealed.crash(Crash::Kill);

        let identity = corrupt.identity();
        let owner = Owner { cluster: identity.cluster, member: identity.member };
        let disks = Vec::from_iter(identity.logs.zip(corrupt.disks()));
        let (log, disk) = &disks[self.random.index(disks.len())];
        let sectors = sectors_before_seal(disk, Options { log: *log, owner, ..Options::default() });
        if sectors.is_empty() {
            return Ok(());
        }
        let first = self.random.index(sectors.len());
        let erased = &sectors[first..=first + self.random.index(sectors.len() - first)];
        for &(segment, offset) in erased {
            disk.edit(segment, |bytes| bytes[offset..][..SECTOR_BYTES].fill(0));
        }

        let outcome = match start(&corrupt) {
            Ok(found) => found.check_recovery(&had),
            Err(error) if error.code() == EXIT_CORRUPT => Ok(()),
            Err(error) => Err(error.to_string()),
        };
        outcome.map_err(|what| {
            let [from, to] = [erased[0], erased[erased.len() - 1]];
            let id = member.id;
            Violation::new(format!("member {id}, log {log} erased from {from:?} to {to:?}: {what}"))
        })
    }
}

/// The segments and offsets of a log's sectors, up to the seal frame that ends it after a startup.
/// That frame must stay, because only a later write can show a loss.
fn sectors_before_seal(disk: &MemoryDisk, options: Options) -> Vec<(u64, usize)> {
    let summary = Log::verify(disk.clone(), options, |_| {}).expect("the log is intact");
    let sectors = disk.segments().into_iter().flat_map(|segment| {
        (0..disk.content(segment).len()).step_by(SECTOR_BYTES).map(move |at| (segment, at))
    });
    sectors.take((summary.used_bytes as usize - BLOCK_BYTES) / SECTOR_BYTES).collect()
}
