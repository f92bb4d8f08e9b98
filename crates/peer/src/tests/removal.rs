//! Member 2 is removed, but ignores that, and keeps its connections busy.

use cored_store::auth::IssuedToken;

use super::*;

/// Removes member 2 at `one`, and returns the notice.
fn remove(one: &mut TestMember) -> PeerMessage {
    let mut list = members(1, &[&String::new()]).configuration;
    list.version += 1;
    one.links[0].configure(&list);
    PeerMessage::Members(Arc::new(list))
}

/// Reads until the other side closes the connection.
fn wait_for_close(mut socket: &TcpStream) {
    socket.set_nonblocking(true).expect("a socket");
    wait_until("the connection is closed", || match socket.read(&mut [0; 1 << 16]) {
        Ok(count) => count == 0,
        Err(error) => error.kind() != io::ErrorKind::WouldBlock,
    });
}

#[test]
fn it_gets_only_the_notice_and_responses_and_is_then_disconnected() {
    run(async {
        let (mut one, mut two) = pair(2).await;
        let notice = remove(&mut one);
        let token = IssuedToken { token: "secret".into(), user: "root".into(), since: 1 };
        for core in 0..2 {
            one.links[core].send_tokens(std::slice::from_ref(&token));
            one.send(core, 2, [fetch_entries(1), responded(1, 1)]);
        }
        one.send(0, 2, [notice.clone()]);
        two.send(0, 1, [PeerMessage::Token(token), forward(1)]);

        let is_closed = |links: &Links| {
            links.to.iter().all(|to| !to.data.is_connected() && !to.control.is_connected())
        };
        let deadline = Deadline::start();
        while !is_closed(&two.links[0])
            || two.messages(0).len() < 3
            || one.links.iter().any(|links| !links.to.is_empty())
        {
            deadline.next_poll("all connections are closed").await;
            for links in one.links.iter_mut().chain(&mut two.links) {
                links.tick();
                links.send(&mut Vec::new());
            }
            until([&mut one, &mut two], |_| true).await;
        }
        let mut received = two.messages(0);
        received.sort();
        assert_eq!(received, formatted(1, [notice, responded(1, 1), responded(1, 1)]));
        assert!(one.messages(0).is_empty() && one.has_lost(2));
    });
}

#[test]
fn its_checkpoint_transfers_are_closed_in_both_directions() {
    run(async {
        let (mut one, two) = pair(1).await;
        let connect = |own_id, from: &TestMember| {
            let known = members(own_id, &[&String::new(); 2]);
            let timeouts = Timeouts::new(600_000);
            let client = CheckpointClient::new(&known, LANES, Arc::default(), timeouts);
            client.connect(&from.links[0].route(3 - own_id))
        };
        let mut upload = connect(2, &two).expect("it is a member");
        upload.write_all(&[255]).expect("sent");
        upload.read_exact(&mut [0]).expect("the transfer has begun");
        let mut download = connect(1, &one).expect("it is a member");
        remove(&mut one);
        assert!(io::copy(&mut upload, &mut io::sink()).unwrap_or(0) < 200 << 20);
        download.write_all(&[1]).expect_err("closed");
        connect(2, &two).expect_err("it is a stranger");
        connect(1, &one).expect_err("it is a stranger");
    });
}

#[test]
fn its_fallback_and_a_handshake_that_it_delays_are_closed() {
    run(async {
        let (listener_1, url_1) = listener();
        let urls = [&url_1, &"http://127.0.0.1:1".to_owned()];
        let mut one = TestMember::start(&members(1, &urls), 1, 11, listener_1);
        let mut newer = members(2, &urls);
        newer.configuration.version += 1;
        let greeter = Greeter::new(&newer, LANES, 12);
        // Member 1 has accepted this hello, and waits for the newer membership.
        let (mut delayed, verdict) = greet(&url_1, &greeter.hello(1, Kind::Core(0)));
        assert_eq!(verdict, 0);
        let (fallback, verdict) = greet(&url_1, &greeter.hello(1, Kind::Fallback));
        assert_eq!(verdict, 0);
        // A route outlasts the link, as in a job that waits for its turn.
        let _route = one.links[0].route(2);
        remove(&mut one);
        delayed.write_all(&[0; 8]).expect("an empty membership is sent");
        until([&mut one], |[one]| one.links[0].to.is_empty()).await;
        delayed.set_nonblocking(true).expect("a socket");
        wait_until("the connection is closed", || {
            one.links[0].take(drop);
            !delayed.read(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
        });
        wait_for_close(&fallback);
    });
}
