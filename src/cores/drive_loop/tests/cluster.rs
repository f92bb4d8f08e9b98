//! Tests of in-process three-member clusters whose members have different core counts.

use std::net::TcpListener;
use std::sync::atomic::AtomicUsize;

use cored_store::auth::{AuthError, Command, Hash};
use cored_store::cluster::Members;
use cored_store::types::KeyRange;

use super::*;

/// Runs three members, each until its `client` completes. The client receives the member ID.
fn run_cluster<F: Future<Output = ()> + 'static>(
    client: impl FnOnce(u64, Rc<RequestQueue>) -> F + Clone + Send + 'static,
) {
    let listeners: Vec<_> =
        (0..3).map(|_| TcpListener::bind("127.0.0.1:0").expect("a free port")).collect();
    let member = |(id, listener): (u64, &TcpListener)| pb::Member {
        id,
        peer_ur_ls: vec![format!("http://{}", listener.local_addr().expect("bound"))],
        ..pb::Member::default()
    };
    let members = (1..).zip(&listeners).map(member).collect();
    let configuration = Configuration { members, ..Configuration::default() };
    let run = |(own_id, listener): (u64, TcpListener)| {
        let (configuration, client) = (configuration.clone(), client.clone());
        let members = Members {
            cluster_id: 5,
            own_id,
            directory_id: own_id,
            configuration: configuration.clone(),
        };
        std::thread::spawn(move || {
            let cores = 1 + own_id as u16 % 2;
            let listeners = vec![cored_peer::Listener { socket: listener, tls: None }];
            let tls = Arc::default();
            let links_setups = cored_peer::start(
                &members,
                cored_peer::Layout { cores, lanes: 3 },
                own_id,
                listeners,
                &tls,
                Default::default(),
                Box::new(|_, _| Ok(())),
            );
            let links_setups = links_setups.expect("threads").into_iter().map(Some).collect();
            let disks = Disks::new();
            let client = move |queue, _| client(own_id, queue);
            run_member(own_id, &configuration, links_setups, 3, &disks, client)
        })
    };
    let running: Vec<_> = (1..).zip(listeners).map(run).collect();
    for ended in running {
        assert_clean(&ended.join().expect("no panic"));
    }
}

/// A barrier for `clients` clients, so that no member stops while others still need a quorum.
async fn together(done: &AtomicUsize, clients: usize) {
    done.fetch_add(1, SeqCst);
    while done.load(SeqCst) < clients {
        runtime::pause().await;
    }
}

#[test]
fn every_member_serves_reads_and_writes() {
    const PUTS: i64 = 100;
    let done = Arc::new(AtomicUsize::new(0));
    run_cluster(move |member, queue| async move {
        for n in 0..PUTS {
            call_with_retry(&queue, put(format!("{member}-{n}"))).await;
        }
        assert!(count(&queue).await >= PUTS, "it has its own keys");
        while count(&queue).await < 3 * PUTS {}
        together(&done, 3).await;
    });
}

/// A large range is pinned on one member, which alone can read its slices. Followers must therefore
/// serve it themselves, without forwarding.
#[test]
fn each_member_reads_large_ranges_locally() {
    let done = Arc::new(AtomicUsize::new(0));
    run_cluster(move |member, queue| async move {
        for n in 0..5 {
            let (key, value) = (format!("{member}-{n}").into(), vec![b'v'; 300 << 10].into());
            let put = pb::PutRequest { key, value, ..Default::default() };
            call_with_retry(&queue, Request::Put(put)).await;
        }
        let all = Bytes::from_static(&[0]);
        let range = pb::RangeRequest { key: all.clone(), range_end: all, ..Default::default() };
        let body = call_with_retry(&queue, Request::Range(range)).await.body;
        let ReplyBody::LargeRange(large) = body else { panic!("more than 1 MiB") };
        let (mut keys, mut rows) = (KeyRange::all(), 0);
        loop {
            let slice = large.slice(keys);
            let body = call_with_retry(&queue, Request::Slice(Box::new(slice))).await.body;
            let ReplyBody::Slice(slice) = body else { panic!("a slice") };
            rows += slice.rows as i64;
            let Some(start) = slice.next else { break };
            keys = KeyRange { start, end: None };
        }
        assert_eq!(Some(rows), large.count);
        together(&done, 3).await;
    });
}

#[test]
fn a_leader_that_exits_is_replaced() {
    let (left, done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    run_cluster(move |member, queue| async move {
        while !left.load(SeqCst) {
            call_with_retry(&queue, put("before".to_owned())).await;
            let serves = match call_with_retry(&queue, Request::Status).await.body {
                ReplyBody::Status(status) => status.leader == member,
                other => panic!("{other:?}"),
            };
            if serves && !left.swap(true, SeqCst) {
                return;
            }
        }
        for n in 0..100 {
            call_with_retry(&queue, put(format!("{member}-{n}"))).await;
        }
        together(&done, 2).await;
    });
}

/// A member authorizes calls against its local users and roles, so it must know a client's auth
/// change by the time that client's next call arrives.
#[test]
fn a_member_that_has_confirmed_a_revision_knows_all_users() {
    let done = Arc::new(AtomicUsize::new(0));
    run_cluster(move |member, queue| async move {
        for n in 0..20 {
            let name = format!("{member}-{n}");
            let (password, options) = (Hash::default(), None);
            let command = Command::UserAdd { name: name.clone(), password, options };
            let add = Request::Auth { by: None, command };
            loop {
                match queue.call(Permit::MEMBER, add.clone()).await {
                    // `UserAlreadyExist`: an earlier attempt, which timed out, has succeeded.
                    Ok(_) | Err(Error::Auth(AuthError::UserAlreadyExist)) => break,
                    Err(Error::NoLeader | Error::LeaderChanged | Error::Timeout) => {}
                    Err(error) => panic!("{error}"),
                }
            }
            call_with_retry(&queue, Request::ReadIndex).await;
            assert!(
                queue.auth().is_ok_and(|auth| auth.user(&name).is_some()),
                "member {member} does not know {name}"
            );
        }
        together(&done, 3).await;
    });
}
