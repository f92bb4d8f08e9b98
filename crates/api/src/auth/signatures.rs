//! Signs and verifies tokens on dedicated threads. With a key pair, that takes up to milliseconds,
//! and anyone can send forged tokens.

use std::net::SocketAddr;

use futures_channel::oneshot;

use crate::auth::work_queue::WorkQueue;
use crate::status::Status;

/// The job queue between the cores and the signing threads.
#[derive(Default)]
pub struct Signatures(WorkQueue<Box<dyn FnOnce() + Send>>);

impl Signatures {
    /// Runs jobs on this thread, forever.
    pub fn work(&self) -> ! {
        loop {
            self.0.take()();
        }
    }

    /// Runs `job` on behalf of `client`, unless the caller is gone by then. Fails if the queue is
    /// full.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        client: Option<SocketAddr>,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let (done, result) = oneshot::channel();
        let job = move || {
            if !done.is_canceled() {
                // The caller may have gone meanwhile.
                let _ = done.send(job());
            }
        };
        drop(self.0.add("", client, Box::new(job)));
        result.await.map_err(|_| Status::TOO_MANY_REQUESTS)
    }
}
