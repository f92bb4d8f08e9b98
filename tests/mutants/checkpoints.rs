//! Mutants of the rules in `docs/storage.md`: deltas, the threads of a build, partial checkpoints,
//! the write controller, and the retention of entries.

use super::table::Mutant;

/// Run with a single member.
pub const SINGLE: &[Mutant] = &[
    // Writing deltas.
    Mutant {
        name: "a new delta replaces the earlier ones",
        rule: "R16",
        file: "crates/store/src/mvcc/build/mod.rs",
        replace: "contents.deltas.retain(|delta| !delta.blocks.is_empty());",
        with: "contents.deltas.clear();",
    },
    Mutant {
        name: "the deltas stay after the blocks are written",
        rule: "R16",
        file: "crates/store/src/mvcc/build/mod.rs",
        replace: "contents.deltas.clear();",
        with: "",
    },
    Mutant {
        name: "a delta is compacted as it is written",
        rule: "R16",
        file: "crates/store/src/mvcc/build/mod.rs",
        replace: "changes.versions(task), Revision::NEVER,",
        with: "changes.versions(task), self.compacted,",
    },
    Mutant {
        name: "a delta omits its compaction",
        rule: "R16",
        file: "crates/store/src/mvcc/build/mod.rs",
        replace: "Delta { blocks, compacted: self.compacted,",
        with: "Delta { blocks, compacted: Revision::ZERO,",
    },
    Mutant {
        name: "a delta is written from a partial checkpoint",
        rule: "R16",
        file: "crates/store/src/mvcc/build/mod.rs",
        replace: " && !it.is_partial())",
        with: ")",
    },
    Mutant {
        name: "deltas outgrow the blocks",
        rule: "cost",
        file: "crates/store/src/mvcc/build/mod.rs",
        replace: "let is_due = delta_bytes >= replaced_bytes",
        with: "let is_due = delta_bytes == u64::MAX",
    },
    // Merging deltas.
    Mutant {
        name: "a merge drops a block of a delta before its last key",
        rule: "R16",
        file: "crates/store/src/mvcc/checkpoint/deltas.rs",
        replace: "last_key() >= start);",
        with: "last_key() > start);",
    },
    Mutant {
        name: "a merge keeps the garbage of keys without changes",
        rule: "R16",
        file: "crates/store/src/mvcc/checkpoint/merge.rs",
        replace: "if has_garbage {",
        with: "if false {",
    },
    Mutant {
        name: "startup merges only one pass of deltas",
        rule: "R16",
        file: "crates/store/src/mvcc/checkpoint/open.rs",
        replace: "deltas = &deltas[merged..];",
        with: "deltas = &[];",
    },
    Mutant {
        name: "startup merges the latest delta first",
        rule: "R16",
        file: "crates/store/src/mvcc/checkpoint/open.rs",
        replace: "let merged = self.merge_pass(&mut index, deltas)?;
            deltas = &deltas[merged..];",
        with: "let (earlier, latest) = deltas.split_at(deltas.len() - 1);
            self.merge_pass(&mut index, latest)?;
            deltas = earlier;",
    },
    Mutant {
        name: "startup takes the place of a value from the oldest delta",
        rule: "R16",
        file: "crates/store/src/mvcc/checkpoint/open.rs",
        replace: "let mut merge = self.delta_merge(&deltas[..count],",
        with: "let reversed: Vec<_> = deltas[..count].iter().rev().cloned().collect();
        let mut merge = self.delta_merge(&reversed,",
    },
    Mutant {
        name: "startup applies only the first compaction of a pass",
        rule: "R16",
        file: "crates/store/src/mvcc/checkpoint/deltas.rs",
        replace: "delta.compacted).max()",
        with: "delta.compacted).min()",
    },
    // Files.
    Mutant {
        name: "the files of earlier deltas are deleted",
        rule: "R16",
        file: "crates/store/src/mvcc/checkpoint/open.rs",
        replace: "files.retain(|file, _| needed.contains(file));",
        with: "let deltas = contents.deltas.iter().rev().skip(1).flat_map(|it| &it.blocks);
            let earlier: BTreeSet<_> = deltas.map(BlockRef::file_id).collect();
            files.retain(|file, _| needed.contains(file) && !earlier.contains(file));",
    },
    // Threads.
    Mutant {
        name: "a task of a build ends within a key",
        rule: "R16",
        file: "crates/store/src/mvcc/checkpoint/builder.rs",
        replace: "&& descriptor.keys > 0\n",
        with: "\n",
    },
    Mutant {
        name: "the tasks of a build number their values from 0",
        rule: "R16",
        file: "crates/store/src/mvcc/build/changes.rs",
        replace: "first_written: written + block.first_written,",
        with: "first_written: block.first_written,",
    },
    Mutant {
        name: "the results of threads are used in the order of their completion",
        rule: "R16",
        file: "crates/store/src/mvcc/workers.rs",
        replace: "results.sort_unstable_by_key(|(number, _)| *number);",
        with: "",
    },
    Mutant {
        name: "a build uses one thread",
        rule: "cost",
        file: "crates/engine/src/engine/checkpoint/director/mod.rs",
        replace: "core.order.activity().build_threads()",
        with: "1",
    },
    // Partial checkpoints.
    Mutant {
        name: "a partial checkpoint recycles the logs",
        rule: "R16",
        file: "crates/engine/src/engine/checkpoint/steps.rs",
        replace: "if checkpoint.is_partial() {",
        with: "if false {",
    },
    Mutant {
        name: "a partial checkpoint closes the files of its old blocks",
        rule: "R16",
        file: "crates/store/src/mvcc/checkpoint/steps.rs",
        replace: "self.files.extend(previous.files.clone());",
        with: "",
    },
    Mutant {
        name: "reads take merged keys from the frozen layers too",
        rule: "R16",
        file: "crates/store/src/mvcc/sealed.rs",
        replace: "if self.is_frozen(layer) { self.checkpoint.merged_end() }",
        with: "if false { self.checkpoint.merged_end() }",
    },
    Mutant {
        name: "the retry of a build moves the end of the merged keys back",
        rule: "R16",
        file: "crates/store/src/mvcc/checkpoint/steps.rs",
        replace: "previous.merged_end().max(&old.descriptors[0].first_key)",
        with: "&old.descriptors[0].first_key",
    },
    Mutant {
        name: "the retry of a build adds the merged keys again",
        rule: "R16",
        file: "crates/store/src/mvcc/build/changes.rs",
        replace: "start.max(merged_end), end)",
        with: "start, end)",
    },
    // Full disks, and corruption.
    Mutant {
        name: "a full disk takes a first delta",
        rule: "cost",
        file: "crates/store/src/mvcc/build/mod.rs",
        replace: "(1..2 * DELTAS_MAX)",
        with: "(0..2 * DELTAS_MAX)",
    },
    Mutant {
        name: "blocks that do not fit are written instead of a delta",
        rule: "cost",
        file: "crates/store/src/mvcc/build/mod.rs",
        replace: "!is_due || (!fits &&",
        with: "!is_due || (false &&",
    },
    Mutant {
        name: "a build starts over if only its manifest finds no room",
        rule: "cost",
        file: "crates/disk/src/checkpoints/mod.rs",
        replace: "map_or_else(BuildError::is_full,",
        with: "map_or_else(|_| false,",
    },
    Mutant {
        name: "a disk that may be full starts no checkpoint",
        rule: "cost",
        file: "crates/engine/src/engine/checkpoint/director/triggers.rs",
        replace: "if self.policy.disk_may_be_full\n",
        with: "if false\n",
    },
    Mutant {
        name: "a build drops a report of corruption that arrives during it",
        rule: "R17",
        file: "crates/store/src/mvcc/checkpoint/values.rs",
        replace: "if previous.needs_repair() && !new.faulty.is_empty() {",
        with: "if false {",
    },
];

/// Run with three members that build small checkpoints often, so that many have deltas.
pub const CLUSTER: &[Mutant] = &[
    Mutant {
        name: "a copy omits the deltas",
        rule: "R16",
        file: "crates/disk/src/checkpoints/parts.rs",
        replace: ".contents()
            .all_blocks()",
        with: ".contents()
            .blocks
            .iter()",
    },
    Mutant {
        name: "a copied checkpoint is published without its deltas",
        rule: "R16",
        file: "crates/disk/src/checkpoints/transfer/mod.rs",
        replace: "self.publish(&manifest)?;",
        with: "manifest.contents.deltas.clear();
        self.publish(&manifest)?;",
    },
    Mutant {
        name: "a partial checkpoint is copied",
        rule: "R16",
        file: "crates/disk/src/checkpoints/latest.rs",
        replace: ".filter(|found| !found.checkpoint.is_partial())",
        with: "",
    },
];

/// Run with three such members that are upgraded and downgraded.
pub const RELEASES: &[Mutant] = &[
    Mutant {
        name: "a delta is written before the cluster version allows it",
        rule: "version",
        file: "crates/engine/src/engine/turn/build.rs",
        replace: "allows_deltas: self.term.is_some()",
        with: "allows_deltas: true",
    },
    Mutant {
        name: "a manifest has a term before the cluster version allows it",
        rule: "version",
        file: "crates/engine/src/engine/checkpoint/director/mod.rs",
        replace: "if Manifest::allows_term(*release) {",
        with: "if Manifest::allows_term(Release::own()) {",
    },
    Mutant {
        name: "the deltas stay after a downgrade",
        rule: "version",
        file: "crates/store/src/mvcc/build/mod.rs",
        replace: "self.allows_deltas &&",
        with: "(self.allows_deltas || !it.contents().deltas.is_empty()) &&",
    },
    Mutant {
        name: "a member is ready for a downgrade before its checkpoint is rewritten",
        rule: "version",
        file: "crates/engine/src/engine/checkpoint/director/mod.rs",
        replace: "        !self.is_converted\n",
        with: "        !self.properties.has_older_formats\n",
    },
    Mutant {
        name: "a canceled downgrade counts as complete",
        rule: "version",
        file: "crates/engine/src/engine/checkpoint/director/mod.rs",
        replace: "if core.release() > Release::PREVIOUS {\n            return true;",
        with: "if core.control.version.downgrade == Downgrade::No {\n            return core.release() > Release::PREVIOUS;",
    },
    Mutant {
        name: "a checkpoint in the newer format is sent to the older release",
        rule: "version",
        file: "crates/disk/src/checkpoints/transfer/upload.rs",
        replace: "&& manifest.release() <= self.release",
        with: "",
    },
];

/// Run with the fixed loads that check what checkpoints cost.
pub const COSTS: &[Mutant] = &[
    // When the blocks are written.
    Mutant {
        name: "every build writes the blocks",
        rule: "cost",
        file: "crates/store/src/mvcc/build/mod.rs",
        replace: "if self.writes_delta(&changes) {",
        with: "if false {",
    },
    Mutant {
        name: "a compaction that frees most of the blocks is only a delta",
        rule: "cost",
        file: "crates/store/src/mvcc/build/mod.rs",
        replace: "|| rewritten_bytes <= replaced_bytes / 4 * 3",
        with: "",
    },
    Mutant {
        name: "small deltas accumulate without a bound",
        rule: "cost",
        file: "crates/store/src/mvcc/build/mod.rs",
        replace: "|| deltas.len() >= DELTAS_MAX",
        with: "",
    },
    Mutant {
        name: "a defragmentation writes a delta",
        rule: "cost",
        file: "crates/store/src/mvcc/build/mod.rs",
        replace: "|| self.cleaning.defragments_through.is_some()",
        with: "",
    },
    Mutant {
        name: "a value that cleaning has moved keeps its old place",
        rule: "cost",
        file: "crates/store/src/mvcc/checkpoint/merge.rs",
        replace: "versions.next().and(changes.next())",
        with: "changes.next().and(versions.next())",
    },
    Mutant {
        name: "the files of replaced deltas are never deleted",
        rule: "cost",
        file: "crates/disk/src/checkpoints/reclaim.rs",
        replace: "self.retired.retain(|_, file| file.strong_count() > 0);",
        with: "self.retired.retain(|id, file| id.segment.is_none() || file.strong_count() > 0);",
    },
    Mutant {
        name: "the scrub skips the deltas",
        rule: "R17",
        file: "crates/disk/src/checkpoints/parts.rs",
        replace: "contents
            .all_blocks()",
        with: "Box::leak(Box::new(Contents { deltas: Vec::new(), ..contents.clone() }))
            .all_blocks()",
    },
    Mutant {
        name: "a delta is added to a corrupt index",
        rule: "R17",
        file: "crates/store/src/mvcc/build/mod.rs",
        replace: "if previous.faulty_files().iter().any(|file| file.segment.is_none()) {",
        with: "if false {",
    },
    // What starts a checkpoint.
    Mutant {
        name: "a range move starts a checkpoint",
        rule: "cost",
        file: "crates/engine/src/engine/checkpoint/director/triggers.rs",
        replace: ">= 2 * core.limits.sealed_layers {",
        with: ">= 1 {",
    },
    Mutant {
        name: "the balancer does not wait for a checkpoint",
        rule: "cost",
        file: "crates/engine/src/engine/moves/director.rs",
        replace: "if layers >= core.limits.sealed_layers {",
        with: "if false {",
    },
    Mutant {
        name: "a follower collects sealed layers without a bound",
        rule: "cost",
        file: "crates/engine/src/engine/checkpoint/director/triggers.rs",
        replace: ">= 2 * core.limits.sealed_layers {",
        with: "== usize::MAX {",
    },
    Mutant {
        name: "the end of a pinned read starts a checkpoint",
        rule: "cost",
        file: "crates/engine/src/engine/checkpoint/director/triggers.rs",
        replace: "has_released_versions && is_near_quota",
        with: "has_released_versions",
    },
    // The write controller.
    Mutant {
        name: "only core 0 draws from the budget for writes",
        rule: "load",
        file: "crates/engine/src/engine/requests/backpressure.rs",
        replace: "if bytes == 0 ||",
        with: "if bytes == 0 || !core.is_coordinator() ||",
    },
    Mutant {
        name: "paced writes stop until the build is complete",
        rule: "cost",
        file: "crates/engine/src/engine/checkpoint/controller.rs",
        replace: "Some((left.saturating_mul(1000) / horizon_ms.max(1)).max(BYTES_PER_S_MIN))",
        with: "Some(0)",
    },
    Mutant {
        name: "the rate of writes ignores the room that is used",
        rule: "load",
        file: "crates/engine/src/engine/checkpoint/controller.rs",
        replace: "room.memory_bytes.saturating_sub(grown.memory_bytes);",
        with: "room.memory_bytes;",
    },
    Mutant {
        name: "paced writes wait for a tick",
        rule: "cost",
        file: "crates/engine/src/engine/requests/backpressure.rs",
        replace: "        self.due_ms\n",
        with: "        u64::MAX\n",
    },
    Mutant {
        name: "growth is measured only on ticks",
        rule: "load",
        file: "crates/engine/src/engine/checkpoint/growth.rs",
        replace: "if self.unmeasured_bytes >= MEASURE_BYTES {",
        with: "if false {",
    },
    Mutant {
        name: "a follower is paced like a leader",
        rule: "cost",
        file: "crates/engine/src/engine/checkpoint/controller.rs",
        replace: "if !is_leading {\n",
        with: "if false {\n",
    },
    // Retaining entries.
    Mutant {
        name: "every checkpoint evicts its entries",
        rule: "cost",
        file: "crates/engine/src/engine/checkpoint/retention.rs",
        replace: "<= due_bytes.saturating_add(due_bytes / 2) {",
        with: "== 0 {",
    },
    Mutant {
        name: "no entries are retained for a member that is down",
        rule: "cost",
        file: "crates/engine/src/engine/checkpoint/retention.rs",
        replace: "core.order.lanes().entry_bytes() <= bytes_max",
        with: "false",
    },
    Mutant {
        name: "a member that is down counts as slow",
        rule: "load",
        file: "crates/engine/src/engine/checkpoint/retention.rs",
        replace: "core.order.lanes().entry_bytes() <= bytes_max",
        with: "true",
    },
    Mutant {
        name: "entries are retained for a slow member without a bound",
        rule: "load",
        file: "crates/engine/src/engine/checkpoint/retention.rs",
        replace: "<= due_bytes.saturating_add(due_bytes / 2) {",
        with: "< u64::MAX {",
    },
    Mutant {
        name: "a copy loses its entries with the next checkpoint",
        rule: "cost",
        file: "crates/engine/src/engine/checkpoint/retention.rs",
        replace: "if is_copied { state.older_checkpoint_index }",
        with: "if false { state.older_checkpoint_index }",
    },
];

/// Run with clients that write at full speed.
pub const LOAD: &[Mutant] = &[Mutant {
    name: "the rate of writes ignores the room in the logs",
    rule: "load",
    file: "crates/engine/src/engine/checkpoint/controller.rs",
    replace: "memory_left.min((log_left as f64 * ratio) as u64)",
    with: "memory_left",
}];
