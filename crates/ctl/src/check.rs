//! `check`: load-tests a cluster for performance or memory use.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::rc::Rc;
use std::time::Duration;

use clap::{Args, Subcommand};
use cored_proto::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, PutRequest, RangeRequest,
};
use futures_lite::future::or;
use tokio::time::{Instant, sleep_until};

use crate::client::{Client, Settings};
use crate::failure::{Code, Failure};
use crate::flags::Context;
use crate::print::{Outcome, Printer};
use crate::{go, kv, process};

const SECONDS: u64 = 60;
/// Command timeout, long enough for the cleanup.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Load tests for a cluster.
#[derive(Subcommand, Debug)]
pub enum Check {
    /// Runs a one-minute performance check.
    Perf {
        #[command(flatten)]
        load: Workload,
        /// Prefix for the test keys. It must be unused; the keys are deleted afterwards.
        #[arg(long, default_value = "/etcdctl-check-perf/")]
        prefix: String,
    },
    /// Measures how much memory a member needs for a given number of keys.
    Datascale {
        #[command(flatten)]
        load: Workload,
        /// Prefix for the test keys. It must be unused; the keys are deleted afterwards.
        #[arg(long, default_value = "/etcdctl-check-datascale/")]
        prefix: String,
    },
}

/// Workload size and cleanup options.
#[derive(Args, Debug)]
pub struct Workload {
    /// Workload size: s (small), m (medium), l (large) or xl (xLarge).
    #[arg(long, default_value = "s")]
    load: String,
    /// Compact the history afterwards.
    #[arg(long)]
    auto_compact: bool,
    /// Defragment the members afterwards.
    #[arg(long)]
    auto_defrag: bool,
}

impl Workload {
    /// The workload's index, from 0 (small) to 3 (xLarge).
    fn size(&self) -> Result<usize, Failure> {
        const NAMES: [[&str; 2]; 4] =
            [["s", "small"], ["m", "medium"], ["l", "large"], ["xl", "xLarge"]];
        let found = NAMES.iter().position(|names| names.contains(&self.load.as_str()));
        let text = || format!("unknown load option {}", self.load);
        found.ok_or_else(|| Failure::new(Code::BadFeature, text()))
    }

    async fn perf(&self, out: &Printer, client: &Client, size: usize, prefix: &str) -> Outcome {
        let (per_second, clients) = [(150, 50), (1000, 200), (8000, 500), (15_000, 1000)][size];
        let work = Work {
            clients,
            puts: per_second * SECONDS,
            per_second: Some(per_second),
            key_bytes: 256,
            value_bytes: 1024,
        };
        let result = work.run(client, prefix).await;
        self.clean(out, client, prefix).await?;
        let result = result?;
        let mut has_passed = result.show_errors(out)?;
        let mut report = |is_ok: bool, good: String, bad: String| {
            has_passed &= is_ok;
            out.line(if is_ok { good } else { bad })
        };
        let speed = result.per_second();
        let shown = speed as u64 + 1;
        report(
            speed / per_second as f64 > 0.9,
            format!("PASS: Throughput is {shown} writes/s"),
            format!("FAIL: Throughput too low: {shown} writes/s"),
        )?;
        let slowest = result.slowest;
        report(
            slowest <= 0.5,
            format!("PASS: Slowest request took {slowest:.6}s"),
            format!("Slowest request took too long: {slowest:.6}s"),
        )?;
        let deviation = result.deviation();
        report(
            deviation <= 0.1,
            format!("PASS: Stddev is {deviation:.6}s"),
            format!("Stddev too high: {deviation:.6}s"),
        )?;
        out.line(if has_passed { "PASS" } else { "FAIL" })?;
        if has_passed { Ok(()) } else { Err(Failure::AlreadyPrinted) }
    }

    async fn datascale(
        &self,
        out: &Printer,
        client: &Client,
        size: usize,
        prefix: &str,
    ) -> Outcome {
        let (puts, clients) =
            [(10_000, 50), (100_000, 200), (1_000_000, 500), (3_000_000, 1000)][size];
        let memory = async |when: &str| {
            let page = client.page("/metrics").await.unwrap_or_default();
            let mut lines = page.body.lines();
            let found = lines.find_map(|line| line.strip_prefix("process_resident_memory_bytes "));
            found.and_then(|bytes| bytes.trim().parse::<f64>().ok()).ok_or_else(|| {
                let text = "Could not read process_resident_memory_bytes";
                Failure::new(Code::Error, format!("{text} {when} the put operations."))
            })
        };
        let before = memory("before").await?;
        out.line_now(format_args!(
        "Start data scale check for work load [{puts} key-value pairs, 1024 bytes per key-value, {clients} concurrent \
         clients]."
    ))?;
        let work = Work { clients, puts, per_second: None, key_bytes: 512, value_bytes: 512 };
        let result = work.run(client, prefix).await;
        let after = memory("after").await;
        self.clean(out, client, prefix).await?;
        if !result?.show_errors(out)? {
            return Err(Failure::AlreadyPrinted);
        }
        let used = (after? - before) / f64::from(1 << 20);
        out.line(format_args!("PASS: Approximate system memory used : {used:.2} MB."))
    }

    /// Deletes the keys, then compacts and defragments if requested.
    async fn clean(&self, out: &Printer, client: &Client, prefix: &str) -> Outcome {
        let (key, range_end) = kv::prefix(prefix.to_owned().into());
        let request = DeleteRangeRequest { key, range_end, prev_kv: false };
        let deleted = client.call(&request).await?;
        if self.auto_compact {
            let revision = deleted.header.unwrap_or_default().revision;
            out.line(format_args!("Compacting with revision {revision}"))?;
            client.call(&CompactionRequest { revision, physical: true }).await?;
            out.line(format_args!("Compacted with revision {revision}"))?;
        }
        if self.auto_defrag {
            for endpoint in &client.settings().endpoints {
                let shown = go::quoted(endpoint);
                out.line(format_args!("Defragmenting {shown}"))?;
                client.only(endpoint).call(&DefragmentRequest {}).await?;
                out.line(format_args!("Defragmented {shown}"))?;
            }
        }
        Ok(())
    }
}

impl Check {
    pub async fn run(self, context: Context) -> Outcome {
        let (Check::Perf { load, prefix } | Check::Datascale { load, prefix }) = &self;
        let size = load.size()?;
        let settings = Settings { command_timeout: CLEANUP_TIMEOUT, ..context.settings()? };
        let client = Client::new(settings);
        let (key, range_end) = kv::prefix(prefix.clone().into());
        let request = RangeRequest { key, range_end, limit: 1, ..<_>::default() };
        if !client.call(&request).await?.kvs.is_empty() {
            let shown = go::quoted(prefix);
            let text = format!(
                "prefix {shown} has keys. Delete with 'etcdctl del --prefix {prefix}' first"
            );
            return Err(Failure::new(Code::InvalidInput, text));
        }
        let out = &context.out;
        match self {
            Check::Perf { .. } => load.perf(out, &client, size, prefix).await,
            Check::Datascale { .. } => load.datascale(out, &client, size, prefix).await,
        }
    }
}

/// A workload of concurrent puts.
#[derive(Clone, Copy)]
struct Work {
    clients: usize,
    puts: u64,
    /// `None` means unthrottled.
    per_second: Option<u64>,
    key_bytes: usize,
    value_bytes: usize,
}

/// Workload results. Times are in seconds.
#[derive(Default)]
struct WorkloadStats {
    done: u64,
    elapsed: f64,
    slowest: f64,
    sum: f64,
    sum_of_squares: f64,
    errors: BTreeMap<String, u64>,
}

impl Work {
    /// Runs until all puts are done or the process is interrupted.
    async fn run(self, client: &Client, prefix: &str) -> Result<WorkloadStats, Failure> {
        let stats = Rc::new(RefCell::new(WorkloadStats::default()));
        let next = Rc::new(Cell::new(0));
        let started = Instant::now();
        let tasks: Vec<_> = (0..self.clients)
            .map(|_| {
                let client = Client::new(client.settings().clone());
                let stats = Rc::clone(&stats);
                let next = Rc::clone(&next);
                let prefix = prefix.to_owned();
                tokio::task::spawn_local(async move {
                    while next.get() < self.puts {
                        let number = next.replace(next.get() + 1);
                        if let Some(per_second) = self.per_second {
                            let due = Duration::from_secs_f64(number as f64 / per_second as f64);
                            sleep_until(started + due).await;
                        }
                        self.put(&client, &prefix, &stats).await;
                    }
                })
            })
            .collect();
        let stop = async {
            process::stopped().await?;
            Err(Failure::new(Code::Error, "interrupted"))
        };
        let progress = async {
            loop {
                tokio::time::sleep(Duration::from_secs(1)).await;
                if std::io::stderr().is_terminal() {
                    eprint!("\r{} of {} ", next.get().min(self.puts), self.puts);
                }
            }
        };
        let work = async {
            for task in tasks {
                task.await.expect("the client task does not panic");
            }
            Ok(())
        };
        let done = or(or(work, stop), progress).await;
        // Make any running clients stop after their current put.
        next.set(self.puts);
        done?;
        let mut stats = stats.take();
        stats.elapsed = started.elapsed().as_secs_f64();
        Ok(stats)
    }

    async fn put(&self, client: &Client, prefix: &str, stats: &RefCell<WorkloadStats>) {
        let mut key = prefix.as_bytes().to_vec();
        let mut random = [0; 8];
        getrandom::fill(&mut random).expect("the operating system has random bytes");
        key.extend(random);
        key.resize(prefix.len() + self.key_bytes, 0);
        let value = vec![0; self.value_bytes].into();
        let request = PutRequest { key: key.into(), value, ..<_>::default() };
        let started = Instant::now();
        let response = client.call(&request).await;
        let took = started.elapsed().as_secs_f64();
        let mut stats = stats.borrow_mut();
        match response {
            Ok(_) => {
                stats.done += 1;
                stats.slowest = stats.slowest.max(took);
                stats.sum += took;
                stats.sum_of_squares += took * took;
            }
            Err(error) => *stats.errors.entry(error.to_string()).or_default() += 1,
        }
    }
}

impl WorkloadStats {
    fn per_second(&self) -> f64 {
        self.done as f64 / self.elapsed
    }

    fn deviation(&self) -> f64 {
        let mean = self.sum / self.done as f64;
        (self.sum_of_squares / self.done as f64 - mean * mean).max(0.0).sqrt()
    }

    /// Prints the errors. Returns whether there are none.
    fn show_errors(&self, out: &Printer) -> Result<bool, Failure> {
        if !self.errors.is_empty() {
            out.line("FAIL: too many errors")?;
        }
        for (error, count) in &self.errors {
            out.line(format_args!("FAIL: ERROR({error}) -> {count}"))?;
        }
        Ok(self.errors.is_empty())
    }
}
