//! A thread that tells the balancer how much CPU time other processes leave to this member.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use cored_engine::order::Order;
use cored_os::CpuSample;

/// The kernel counts idle time in hundredths of a second, so a shorter interval would be imprecise.
const INTERVAL: Duration = Duration::from_secs(1);

/// Starts the thread, which runs until the process exits.
pub(crate) fn start(order: Arc<Order>) -> io::Result<()> {
    let run = move || {
        let mut earlier = CpuSample::take();
        loop {
            thread::sleep(INTERVAL);
            let sample = CpuSample::take();
            let available_us = 1e6 * sample.available_since(&earlier);
            order.activity().available_cpu_us.store(available_us as u64, Relaxed);
            earlier = sample;
        }
    };
    thread::Builder::new().name("watch-cpus".into()).spawn(run).map(drop)
}
