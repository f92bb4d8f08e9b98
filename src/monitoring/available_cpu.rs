//! A thread that tells the balancer how much CPU time other processes leave to this member, and
//! how much of that its threads other than the cores take.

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
        let activity = order.activity();
        let mut earlier = CpuSample::take();
        let mut earlier_cores_us = activity.cores_cpu_us.load(Relaxed);
        loop {
            thread::sleep(INTERVAL);
            let sample = CpuSample::take();
            let available_us = 1e6 * sample.available_since(&earlier);
            activity.available_cpu_us.store(available_us as u64, Relaxed);
            let cores_us = activity.cores_cpu_us.load(Relaxed);
            let cores_time = Duration::from_micros(cores_us - earlier_cores_us);
            let background_us = 1e6 * sample.used_since(&earlier, cores_time);
            activity.background_cpu_us.store(background_us as u64, Relaxed);
            earlier = sample;
            earlier_cores_us = cores_us;
        }
    };
    thread::Builder::new().name("watch-cpus".into()).spawn(run).map(drop)
}
