//! Waits until it is the leader, and leads for as long as it has its lease.

use cored_examples::{Result, TTL_S, keep_alive};
use etcd_client::{Client, Compare, CompareOp, Txn, TxnOp};

#[tokio::main]
async fn main() -> Result<()> {
    let [_, endpoint, name] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: election HOST:PORT NAME".into());
    };
    let mut client = Client::connect([endpoint], None).await?;
    let lease = client.lease_grant(TTL_S, None).await?.id();
    tokio::try_join!(keep_alive(client.clone(), lease), lead(client, lease, name))?;
    Ok(())
}

async fn lead(mut client: Client, lease: i64, name: &str) -> Result<()> {
    let elected = client.campaign("election", name, lease).await?;
    let leader = elected.leader().ok_or("no leader")?;
    // A leader that was paused may have been replaced, so its writes are conditional on its key.
    let is_leader = Compare::create_revision(leader.key(), CompareOp::Equal, leader.rev());
    let write = Txn::new().when([is_leader]).and_then([TxnOp::put("work/owner", name, None)]);
    if !client.txn(write).await?.succeeded() {
        return Err("the lease is lost".into());
    }
    println!("{name} leads");
    Ok(())
}
