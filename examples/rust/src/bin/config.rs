//! Prints the configuration below `config/`, and then every change to it.

use std::time::Duration;

use cored_examples::Result;
use etcd_client::{Client, GetOptions, WatchOptions};

#[tokio::main]
async fn main() -> Result<()> {
    let endpoint = std::env::args().nth(1).ok_or("usage: config HOST:PORT")?;
    let mut client = Client::connect([endpoint], None).await?;
    let mut revision = 0;
    loop {
        if let Err(error) = follow(&mut client, &mut revision).await {
            eprintln!("reconnecting: {error}");
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// All changes up to `revision` have been printed. With 0, it reads all keys first.
async fn follow(client: &mut Client, revision: &mut i64) -> Result<()> {
    if *revision == 0 {
        let current = client.get("config/", Some(GetOptions::new().with_prefix())).await?;
        println!("RESET");
        for kv in current.kvs() {
            println!("PUT {} {}", kv.key().escape_ascii(), kv.value().escape_ascii());
        }
        *revision = current.header().ok_or("no header")?.revision();
    }
    let options = WatchOptions::new().with_prefix().with_start_revision(*revision + 1);
    let mut responses = client.watch("config/", Some(options)).await?;
    while let Some(response) = responses.message().await? {
        if response.canceled() {
            // The changes that it still needs have been compacted.
            *revision = 0;
            break;
        }
        for event in response.events() {
            let kind = event.event_type().as_str_name();
            let kv = event.kv().ok_or("no key")?;
            println!("{kind} {} {}", kv.key().escape_ascii(), kv.value().escape_ascii());
            *revision = kv.mod_revision();
        }
    }
    Ok(())
}
