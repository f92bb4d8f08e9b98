//! Checks that an idle member has finished its background work. No response shows work that was
//! dropped: the garbage only stays, memory stays lent, or a limit is enforced with an old count.

use cored_engine::Engine;
use cored_store::tenants::Kind;

use super::World;
use super::finish::EarlyStop;
use crate::member::Member;
use crate::states::Rows;
use crate::violation::{Violation, expect_equal};

impl World {
    pub(super) fn check_at_rest(&mut self) -> Result<(), EarlyStop> {
        self.check_streams_at_rest()?;
        // Work that was held back continues at a tick. A lease may expire meanwhile, and add more.
        self.work_until("background work does not finish", |world| {
            let mut cores = world.present().flat_map(|member| &world.members[member].cores);
            cores.all(|core| has_finished(&core.engine))
        })?;
        self.run_until_idle()?;
        // The usage of a prefix counts a write from its evaluation on. If a message with that write was
        // lost, nothing has work until the next tick, although the write is not committed.
        while self.has_uncommitted_write() {
            self.work_until("a write is not committed", |world| !world.has_uncommitted_write())?;
            self.run_until_idle()?;
        }
        for member in self.present() {
            // An idle core's own position can be behind the member's.
            let Member { order, cores, .. } = &self.members[member];
            let rows = self.invariants.history.states().at(order.watermark())?;
            compare_prefixes(&cores[0].engine, rows)?;
            expect_equal("the loans of an idle member", &order.usage().memory.lent_bytes(), &0)?;
        }
        Ok(())
    }

    fn has_uncommitted_write(&self) -> bool {
        let order = self.leader().map(|leader| &self.members[leader].order);
        order.is_some_and(|order| order.counter().revision > order.watermark())
    }
}

fn has_finished(engine: &Engine) -> bool {
    engine.settled_shards().all(|(_, shard)| {
        let store = shard.store();
        store.collected() >= engine.control().compacted && !store.is_counting_prefixes()
    })
}

/// Checks the usage of each limited prefix, which is a sum over all shards of the member.
fn compare_prefixes(engine: &Engine, rows: &Rows) -> Result<(), Violation> {
    for (prefix, tenant) in engine.tenants().prefixes() {
        let inside = rows.iter().filter(|(key, _)| key.starts_with(prefix));
        let sizes: Vec<i64> =
            inside.map(|(key, row)| (key.len() + row.value.len()) as i64).collect();
        let found = [Kind::Keys, Kind::Bytes].map(|kind| tenant.meters[kind].used());
        let expected = [sizes.len() as i64, sizes.iter().sum()];
        expect_equal("the keys and bytes of a limited prefix", &found, &expected)?;
    }
    Ok(())
}
