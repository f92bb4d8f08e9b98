//! Applies a stopped member's logs, by running its engine on the calling thread. Time does not pass,
//! so no lease expires and no timer fires.

use std::sync::Arc;

use cored_engine::order::Order;
use cored_engine::request::{Request, RequestId};
use cored_engine::{
    BackgroundWork, CheckpointBuild, Effect, Effects, Engine, EngineSettings, Input, Memory,
};
use cored_store::auth::Permit;
use cored_store::limits::Limits;
use cored_store::redo::Configuration;
use cored_store::watch::HubConfig;
use cored_wal::{Disk, Error};

use crate::data_dir::Identity;
use crate::logs::{self, CoreLog, Logs};

const NOW_MS: u64 = 0;

/// Returns the build of a checkpoint with everything in `logs`, or `None` for a standby. There must
/// be one log, and `members` must have only this member.
pub(super) fn freeze<D: Disk>(
    logs: Logs<D>,
    identity: &Identity,
    members: Configuration,
) -> Result<Option<Box<CheckpointBuild>>, Error> {
    let start = &logs.recovery.start;
    let (_, end) = start.committed.exposed;
    let settings = EngineSettings {
        member: identity.member,
        session: logs::salt(),
        first_term: 0,
        members,
        order: Arc::new(Order::new(identity.lanes, 1, start.at)),
        checkpoint_bytes: u64::MAX,
        scales_wal_limit: false,
        memory: Memory::ample(u64::MAX),
        raft_tick_ms: 100,
        hub: HubConfig::default(),
        priority: cored_engine::lane::DEFAULT_PRIORITY,
        auto_compaction: None,
        limits: Limits::SERVER,
    };
    let (setup, mut log) = logs.into_cores(&settings).pop().expect("there is a log");
    let mut engine = Engine::new(setup);
    settle(&mut engine, &mut log, Vec::new())?;
    assert!(engine.is_serving(), "the only member elects itself");
    let mut build = None;
    if !engine.is_standby() {
        let request = Input::Request(RequestId::new(1, Permit::MEMBER), Request::Checkpoint);
        build = settle(&mut engine, &mut log, vec![request])?;
        assert!(build.as_ref().is_some_and(|it| it.at >= end), "it has all that clients have seen");
    }
    log.close()?;
    Ok(build)
}

/// Runs turns until the engine is idle. Returns the build that it has asked for, if any.
fn settle<D: Disk>(
    engine: &mut Engine,
    log: &mut CoreLog<D>,
    mut inputs: Vec<Input>,
) -> Result<Option<Box<CheckpointBuild>>, Error> {
    let mut fx = Effects::default();
    let mut build = None;
    loop {
        let watermark = engine.order().position();
        engine.begin();
        for input in inputs.drain(..) {
            engine.step(input, NOW_MS, &mut fx);
        }
        engine.flush(NOW_MS, &mut fx);
        log.write_turn(&mut fx, NOW_MS)?;
        if log.unpersisted_turns() > 0 {
            log.flush()?;
            inputs.extend(log.take_durable(NOW_MS)?);
        }
        let Effects { reads, rare, mesh, .. } = std::mem::take(&mut fx);
        assert!(mesh.is_empty(), "there is no other core");
        inputs.extend(reads.into_iter().map(|(id, read)| Input::Read(id, read.run().ok())));
        for effect in rare {
            if let Effect::Background(BackgroundWork::Build(requested)) = effect {
                build = Some(requested);
            }
        }
        if engine.wants_role_change() {
            let change = engine.leave_role(Vec::new(), &mut fx);
            engine.enter_role(change, NOW_MS, &mut fx);
        } else if inputs.is_empty()
            && !engine.wants_turn()
            && engine.order().position() == watermark
        {
            return Ok(build);
        }
    }
}
