//! The cores' threads, each with a running executor that waits for its task. An executor cannot move
//! to another thread, so only these threads can find out whether it can be created.

use std::io;
use std::pin::Pin;
use std::sync::mpsc::{self, Sender};
use std::thread::{self, JoinHandle};

use cored_net::runtime::{self, Driver};

use crate::process::limits;

/// Creates a core's main task on its thread.
type Start = Box<dyn FnOnce() -> Pin<Box<dyn Future<Output = Exit>>> + Send>;

/// Runs on a core's thread after its executor has dropped all tasks.
pub(crate) type Exit = Box<dyn FnOnce()>;

/// The thread exits if this is dropped.
pub(crate) struct CoreThread {
    start: Sender<Start>,
    thread: JoinHandle<()>,
}

impl CoreThread {
    /// Starts the threads of all cores. If one fails, no thread or executor is left.
    pub(crate) fn spawn_all(driver: Driver, cores: u16) -> io::Result<Vec<CoreThread>> {
        let (report, reports) = mpsc::channel();
        let mut threads = Vec::new();
        let cpus = limits::assign_cpus(cores, &cored_os::cpus(), limits::usable_cpus());
        let spawned = cpus.into_iter().enumerate().try_for_each(|(core, cpu)| {
            threads.push(CoreThread::spawn(driver, core, cpu, report.clone())?);
            Ok(())
        });
        let running: io::Result<()> = reports.iter().take(threads.len()).collect();
        if let Err(error) = spawned.and(running) {
            for CoreThread { start, thread } in threads {
                drop(start);
                thread.join().expect("a panic exits the process");
            }
            return Err(error);
        }
        Ok(threads)
    }

    /// The thread sends one `report`: whether its executor runs.
    fn spawn(
        driver: Driver,
        core: usize,
        cpu: Option<usize>,
        report: Sender<io::Result<()>>,
    ) -> io::Result<CoreThread> {
        let (start, started) = mpsc::channel::<Start>();
        let main = move || {
            let task = async {
                // Nobody receives this after another thread's failure.
                let _ = report.send(Ok(()));
                // Blocking is harmless, because there is no other task yet.
                let task = started.recv().ok()?();
                Some(task.await)
            };
            match runtime::run(driver, cpu, task) {
                Ok(Some(exit)) => exit(),
                Ok(None) => {}
                Err(error) => drop(report.send(Err(error))),
            }
        };
        let thread = thread::Builder::new().name(format!("core-{core}")).spawn(main)?;
        Ok(CoreThread { start, thread })
    }

    pub(crate) fn run(self, task: impl AsyncFnOnce() -> Exit + Send + 'static) {
        let start: Start = Box::new(move || Box::pin(async move { task().await }));
        self.start.send(start).expect("the thread waits for its task");
    }
}
