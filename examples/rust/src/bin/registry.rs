//! Registers an address for as long as this process runs, and lists all instances.

use cored_examples::{Result, TTL_S, keep_alive};
use etcd_client::{Client, GetOptions, PutOptions};

#[tokio::main]
async fn main() -> Result<()> {
    let [_, endpoint, address] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: registry HOST:PORT ADDRESS".into());
    };
    let mut client = Client::connect([endpoint], None).await?;
    let lease = client.lease_grant(TTL_S, None).await?.id();
    let options = PutOptions::new().with_lease(lease);
    client.put(format!("services/web/{address}"), address.as_str(), Some(options)).await?;
    for kv in client.get("services/web/", Some(GetOptions::new().with_prefix())).await?.kvs() {
        println!("instance {}", kv.value_str()?);
    }
    keep_alive(client, lease).await
}
