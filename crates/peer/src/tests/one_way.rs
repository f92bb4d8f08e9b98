//! Member 2 can dial member 1, but not the other way round.

use super::*;

const CLOSED_PORT: &str = "http://127.0.0.1:1";

async fn hidden_pair(stale_url: &str) -> (TestMember, TestMember) {
    let ((listener_1, url_1), (listener_2, _)) = (listener(), listener());
    let urls = [&url_1, &stale_url.to_owned()];
    let mut one = TestMember::start(&members(1, &urls), 12, 11, listener_1);
    let mut two = TestMember::start(&members(2, &urls), 1, 12, listener_2);
    connected(&mut one, &mut two).await;
    (one, two)
}

fn peer_addresses(member: &TestMember) -> Arc<peer::Addresses> {
    Arc::clone(&member.links[0].setup.as_ref().expect("it has peers").peers[0].addresses)
}

#[test]
fn all_cores_reach_a_member_whose_address_is_closed_silent_or_another_members() {
    let (_silent, silent_url) = listener();
    run(async {
        let (other_listener, other_url) = listener();
        let other = Members { cluster_id: 78, ..members(1, &[&other_url]) };
        let _other = TestMember::start(&other, 1, 13, other_listener);
        for url in [CLOSED_PORT, &silent_url, &other_url] {
            let (mut one, mut two) = hidden_pair(url).await;
            // Until there is a fallback connection, a closed port looks like an exit.
            one.heard.iter_mut().for_each(Vec::clear);
            talk(&mut one, &mut two).await;
            let is_exit = |input: &Input| matches!(input, Input::PeerGone(_));
            assert!(!one.heard.iter().flatten().any(is_exit), "{url}");
        }
    });
}

#[test]
fn a_checkpoint_is_copied_from_a_member_that_cannot_be_dialed() {
    run(async {
        let (one, _two) = hidden_pair(CLOSED_PORT).await;
        let known = members(1, &[&CLOSED_PORT.to_owned(); 2]);
        let client = CheckpointClient::new(&known, LANES, Arc::default(), Timeouts::default());
        let mut peer =
            wait_for("a fallback is there", || client.connect(&one.links[0].route(2)).ok());
        peer.write_all(&[2]).expect("sent");
        assert_eq!(io::copy(&mut peer, &mut io::sink()).expect("all of it"), 2 << 20);
    });
}

#[test]
fn a_port_that_was_always_closed_is_no_sign_of_an_exit() {
    run(async {
        let (mut one, two) = hidden_pair(CLOSED_PORT).await;
        let addresses = peer_addresses(&one);
        until([&mut one], |_| true).await;
        one.heard.iter_mut().for_each(Vec::clear);
        drop(two);
        let is_closed = |links: &Links| !links.to[0].data.is_connected();
        until([&mut one], |[one]| one.links.iter().all(is_closed)).await;
        wait_until("a core's dial has failed", || addresses.failure().is_some());
        until([&mut one], |[one]| one.has_lost(2)).await;
        assert!(!one.has_seen_exit(2));
    });
}

#[test]
fn an_exit_is_detected_if_the_fallback_notices_it_first() {
    run(async {
        let (mut one, two) = pair(2).await;
        let addresses = peer_addresses(&one);
        drop(two);
        wait_until("the fallback's dial has failed", || addresses.fallback_failure().is_some());
        until([&mut one], |[one]| one.has_seen_exit(2)).await;
    });
}

#[test]
fn an_http_server_is_named() {
    let (server, url) = listener();
    std::thread::spawn(move || {
        let (mut socket, _) = server.accept().expect("connected");
        socket.read_exact(&mut [0; HELLO_BYTES]).expect("a hello");
        socket.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").expect("sent");
    });
    let timeouts = Timeouts::new(60_000);
    let error = fetch_cluster_info(&[url], &Tls::default(), timeouts).expect_err("no member");
    assert!(error.to_string().contains("such as a proxy"), "{error}");
}
