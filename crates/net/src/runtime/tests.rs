//! Tests that both executors must pass, and helpers for tests of other modules that need an
//! executor.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use rustix::event::{EventfdFlags, eventfd};

use super::*;
use crate::testing::wait::{Deadline, Stopwatch};
use crate::testing::{drivers, task};

/// Runs a test with each available driver.
fn on_each<F: Future<Output = ()>>(test: impl Fn() -> F) {
    for driver in drivers() {
        println!("{driver:?}");
        run(driver, None, test()).expect("an executor");
    }
}

fn sockets() -> (TcpStream, Stream) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let client = TcpStream::connect(listener.local_addr().expect("bound")).expect("connected");
    let (server, _) = listener.accept().expect("a connection");
    (client, Stream::new(server).expect("a socket"))
}

#[test]
fn a_spawned_task_runs_after_already_runnable_ones() {
    on_each(|| async {
        let order = Rc::new(RefCell::new(Vec::new()));
        let note = |name: &'static str| {
            let order = Rc::clone(&order);
            async move { order.borrow_mut().push(name) }
        };
        let (first, second) = (task(note("first")), task(note("second")));
        note("maker").await;
        second.await;
        first.await;
        assert_eq!(*order.borrow(), ["maker", "first", "second"]);
    });
}

#[test]
fn pausing_lets_the_executor_poll_sockets() {
    on_each(|| async {
        let (mut client, mut stream) = sockets();
        let heard = Rc::new(Cell::new(false));
        let hears = Rc::clone(&heard);
        spawn(async move {
            let mut buffer = [0; 8];
            let read = poll_fn(|cx| stream.poll_read(cx, &mut buffer)).await;
            assert_eq!(read.expect("a socket"), 4);
            hears.set(true);
        });
        // Now the task waits for the socket.
        pause().await;
        client.write_all(b"ping").expect("sent");
        let deadline = Deadline::start();
        while !heard.get() {
            deadline.check("the socket is polled");
            pause().await;
        }
    });
}

#[test]
fn a_timer_fires_once_at_its_latest_deadline() {
    on_each(|| async {
        let mut timer = Timer::new();
        let (began, mut polls) = (Stopwatch::start(), 0);
        poll_fn(|cx| {
            polls += 1;
            if polls == 1 {
                timer.set(Duration::from_secs(3600), cx);
                timer.set(Duration::from_millis(5), cx);
                return Poll::Pending;
            }
            Poll::Ready(())
        })
        .await;
        began.assert_at_least(Duration::from_millis(4), "the timer fired");
        sleep(Duration::from_millis(5)).await;
        began.assert_at_least(Duration::from_millis(9), "the sleep returned");
    });
}

#[test]
fn a_timer_that_expires_while_it_is_set_wakes_the_task() {
    on_each(|| async {
        let (mut timer, mut is_set) = (Timer::new(), false);
        poll_fn(|cx| {
            if std::mem::replace(&mut is_set, true) {
                return Poll::Ready(());
            }
            timer.set(Duration::ZERO, cx);
            Poll::Pending
        })
        .await;
    });
}

#[test]
fn a_socket_carries_bytes_both_ways_and_closes() {
    on_each(|| async {
        let (mut client, mut stream) = sockets();
        let sent = vec![7; 3 << 20];
        let expected = sent.len();
        let peer = std::thread::spawn(move || {
            let mut all = Vec::new();
            client.read_to_end(&mut all).expect("read");
            client.write_all(b"bye").expect("sent");
            client.shutdown(Shutdown::Write).expect("closed");
            all.len()
        });
        let mut rest = &sent[..];
        while !rest.is_empty() {
            let count = poll_fn(|cx| stream.poll_write(cx, rest)).await.expect("a socket");
            rest = &rest[count..];
        }
        poll_fn(|cx| stream.poll_close(cx)).await.expect("a socket");
        let (mut heard, mut buffer) = (Vec::new(), [0; 2]);
        loop {
            match poll_fn(|cx| stream.poll_read(cx, &mut buffer)).await.expect("a socket") {
                0 => break,
                count => heard.extend_from_slice(&buffer[..count]),
            }
        }
        assert_eq!(heard, b"bye");
        assert_eq!(peer.join().expect("the peer"), expected);
    });
}

#[test]
fn every_event_from_another_thread_is_delivered() {
    on_each(|| async {
        let fd = eventfd(0, EventfdFlags::CLOEXEC).expect("an eventfd");
        let mut events = EventFd::new(fd.as_fd());
        let idle = poll_fn(|cx| Poll::Ready(events.poll_event(cx).is_pending())).await;
        assert!(idle, "nothing has happened yet");
        let (hear, heard) = std::sync::mpsc::channel::<()>();
        let thread = std::thread::spawn(move || {
            for _ in 0..1000 {
                assert_eq!(rustix::io::write(&fd, &1_u64.to_ne_bytes()), Ok(8));
                heard.recv().expect("the test is running");
            }
        });
        for _ in 0..1000 {
            poll_fn(|cx| events.poll_event(cx)).await;
            hear.send(()).expect("the thread is running");
        }
        thread.join().expect("a thread");
    });
}

#[test]
fn a_waker_wakes_a_sleeping_executor() {
    on_each(|| async {
        for _ in 0..100 {
            let (mut thread, woken) = (None, Arc::<AtomicBool>::default());
            poll_fn(|cx| {
                if woken.load(std::sync::atomic::Ordering::SeqCst) {
                    return Poll::Ready(());
                }
                let (waker, woken) = (cx.waker().clone(), Arc::clone(&woken));
                thread.get_or_insert_with(|| {
                    std::thread::spawn(move || {
                        woken.store(true, SeqCst);
                        waker.wake();
                    })
                });
                Poll::Pending
            })
            .await;
            thread.expect("started").join().expect("a thread");
        }
    });
}

#[test]
fn a_task_that_is_always_runnable_starves_neither_timers_nor_the_exit() {
    on_each(|| async {
        spawn(async {
            loop {
                futures_lite::future::yield_now().await;
            }
        });
        sleep(Duration::from_millis(1)).await;
    });
}

#[test]
fn more_sockets_than_the_ring_holds_can_wait_and_close() {
    on_each(|| async {
        let (mut clients, mut streams): (Vec<_>, Vec<_>) = (0..300).map(|_| sockets()).unzip();
        for stream in &mut streams {
            let read = poll_fn(|cx| Poll::Ready(stream.poll_read(cx, &mut [0; 8]))).await;
            assert!(read.is_pending());
        }
        clients.iter_mut().for_each(|client| client.write_all(b"ping").expect("sent"));
        for stream in &mut streams {
            assert_eq!(poll_fn(|cx| stream.poll_read(cx, &mut [0; 8])).await.expect("read"), 4);
        }
        pause().await;
        // The executor does not poll again, so dropping alone must close the sockets.
        drop(streams);
        for mut client in clients {
            assert_eq!(client.read(&mut [0; 8]).expect("closed"), 0);
        }
    });
}

#[test]
fn pending_tasks_are_dropped_with_their_executor() {
    on_each(|| async {
        let (client, mut stream) = sockets();
        let mut events = EventFd::new(client.as_fd());
        spawn(async move {
            let _client = client;
            let _ = poll_fn(|cx| stream.poll_read(cx, &mut [0; 8])).await;
        });
        spawn(async move { poll_fn(|cx| events.poll_event(cx)).await });
        spawn(sleep(Duration::from_secs(3600)));
        pause().await;
    });
}
