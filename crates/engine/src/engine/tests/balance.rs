//! Tests when the load balancer starts a range move, and when it first asks for a checkpoint.

use cored_store::types::CoreId;

use super::*;
use crate::engine::moves::director::{Balance, RangeMoves};
use crate::route::load::Load;

#[test]
fn a_large_move_waits_for_one_checkpoint() {
    let mut node = Node::start(2, 2, vec![Vec::new(); 2], None);
    let core = &mut node.engines[0].core;
    let mut moves = RangeMoves::new(core);
    let mut other = RangeMoves::new(core);
    let mut run_one_second = |moves: &mut RangeMoves, is_costly| {
        let keys = (0..100).map(|n| format!("k{n:02}").into()).collect();
        moves.loads.core_reported(
            CoreId(0),
            25_000,
            900_000,
            vec![Load { operations: 50_000, keys }],
        );
        moves.loads.core_reported(CoreId(1), 25_000, 400_000, Vec::new());
        core.advance(core.now_ms() + 1000);
        moves.tick(core, &mut Effects::default());
        moves.balance(core, is_costly)
    };
    let mut outcomes = Vec::new();
    while outcomes.last() != Some(&Balance::Move) {
        outcomes.push(run_one_second(&mut moves, true));
    }
    outcomes.retain(|it| *it != Balance::Nothing);
    assert_eq!(outcomes, [Balance::Checkpoint, Balance::Move]);
    while run_one_second(&mut other, false) != Balance::Move {}
}
