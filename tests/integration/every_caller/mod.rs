//! In no state does a member serve a caller more than the caller may have. The tests form a product:
//! every route, by every kind of caller, in every state of a member, after each change to users that
//! the member can have missed.

mod calls;

use std::net::TcpStream;
use std::time::Duration;

use cored_proto::{Method, etcdserverpb as pb};
use prost::Message as _;
use serde_json::json;

use crate::common::auth::{PASSWORD, add_user, enable_for_tenants, error_of, log_in, token_of};
use crate::common::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use crate::common::network::{LinkState, Network};
use crate::common::wait::{hold_fault, wait_until};
use crate::common::{self, Http, Process, Server, ServerSetup, grpc};
use crate::repair::{NO_CACHE, account, flip_balance, write_accounts};
use crate::standby_faults::standby;
use calls::{KEY, Route, admitted, connect, routes};

/// What a member that has served before still serves by the users that it has, as in etcd. These
/// calls change nothing, and return only data from before the change that it has missed.
const LOCAL_READS: [Method; 6] = {
    use Method::*;
    [Range, RangeStream, Txn, Watch, Status, MemberList]
};

#[derive(Clone, Copy, Debug)]
enum Change {
    /// Users are added, and authentication is enabled.
    Enable,
    /// One administrator loses the root role, and another's password is changed.
    Revoke,
}

const CHANGES: [Change; 2] = [Change::Enable, Change::Revoke];

struct Caller {
    name: &'static str,
    token: String,
    /// Whether the token identifies a user, who has no permission for [`KEY`].
    is_user: bool,
}

/// Three members, and the callers that are not root.
struct Scene {
    cluster: Cluster,
    network: Network,
    flags: Vec<String>,
    callers: Vec<Caller>,
    /// The tokens of the two administrators that [`Change::Revoke`] affects.
    administrators: [String; 2],
    _key: tempfile::TempDir,
}

impl Scene {
    fn start(more_flags: &[&str]) -> Scene {
        // Unlike simple tokens, these survive a restart.
        let key = common::directory();
        let path = key.path().join("key");
        std::fs::write(&path, [b'k'; 32]).expect("writable");
        let jwt = format!("--auth-token=jwt,sign-method=HS256,ttl=1h,priv-key={}", path.display());
        let flags = [&[&jwt, "--bcrypt-cost=4", "--enable-pprof"], more_flags].concat();
        let (cluster, network) = Cluster::start_through_proxies_with(3, &flags);
        Http::connect(cluster.ports()[0]).put(KEY, "value").expect("a response").expect("written");
        cluster.wait_equal();
        let callers = vec![
            Caller { name: "a stranger", token: String::new(), is_user: false },
            Caller { name: "a forger", token: "forged.1".to_owned(), is_user: false },
        ];
        let flags = flags.iter().map(ToString::to_string).collect();
        Scene { cluster, network, flags, callers, administrators: Default::default(), _key: key }
    }

    /// The indexes of the leader and of a follower. Authentication must still be disabled.
    fn roles(&self) -> (usize, usize) {
        let leader = self.cluster.leader(&[0, 1, 2]);
        (leader, (leader + 1) % 3)
    }

    fn port(&self, at: usize) -> u16 {
        self.cluster.members[at].place.client
    }

    fn change(&mut self, through: usize, change: Change) {
        let port = self.port(through);
        match change {
            Change::Enable => {
                add_user(port, "", "demoted", PASSWORD, "root");
                add_user(port, "", "replaced", PASSWORD, "root");
                enable_for_tenants(port);
                self.administrators = ["demoted", "replaced"].map(|name| token_of(port, name));
                let token = token_of(port, "a");
                self.callers.push(Caller { name: "a user", token, is_user: true });
            }
            Change::Revoke => {
                let root = token_of(port, "root");
                let revoke =
                    pb::AuthUserRevokeRoleRequest { name: "demoted".into(), role: "root".into() };
                assert_eq!(error_of(port, &root, "Auth/UserRevokeRole", &revoke), None);
                let (name, password) = ("replaced".into(), "another".into());
                let new = pb::AuthUserChangePasswordRequest { name, password, ..<_>::default() };
                assert_eq!(error_of(port, &root, "Auth/UserChangePassword", &new), None);
                let [demoted, replaced] = self.administrators.clone();
                self.callers.push(Caller { name: "a demoted root", token: demoted, is_user: true });
                self.callers.push(Caller { name: "a thief", token: replaced, is_user: false });
            }
        }
    }

    fn connect(&self, port: u16) -> Vec<TcpStream> {
        self.callers.iter().map(|_| connect(port)).collect()
    }

    /// Has every caller call every route that it may not, except the methods in `exempt`.
    fn assert_rejects(&self, sockets: Vec<TcpStream>, exempt: &[Method], change: Change) {
        let mut routes = routes();
        routes.retain(|route| route.method.is_none_or(|it| !exempt.contains(&it)));
        self.assert_rejects_routes(sockets, &routes, change);
    }

    fn assert_rejects_routes(&self, sockets: Vec<TcpStream>, routes: &[Route], change: Change) {
        let found = grpc::runtime().block_on(async {
            let mut tasks = Vec::new();
            for (caller, socket) in self.callers.iter().zip(sockets) {
                let mut routes = routes.to_vec();
                routes.retain(|route| !(caller.is_user && route.is_for_users()));
                let task = tokio::spawn(admitted(socket, caller.token.clone(), routes));
                tasks.push((caller.name, task));
            }
            let mut found = Vec::new();
            for (name, task) in tasks {
                let calls = task.await.expect("no call panics");
                found.extend(calls.iter().map(|call| format!("{name}: {call}")));
            }
            found
        });
        assert!(found.is_empty(), "admitted after {change:?}:\n{}", found.join("\n"));
    }

    /// Waits until the member has caught up, and serves root.
    fn wait_for_root(&self, at: usize) {
        let port = self.port(at);
        wait_until("the member is healthy", || is_healthy(port));
        let hash = pb::HashKvRequest::default();
        assert_eq!(error_of(port, &token_of(port, "root"), "Maintenance/HashKV", &hash), None);
    }
}

/// The other tests would pass if their requests were rejected for any caller.
#[test]
fn without_authentication_every_route_is_admitted() {
    let server = Server::start_with(|it| _ = it.args(["--bcrypt-cost=4", "--enable-pprof"]));
    let mut routes = routes();
    // These wait for other candidates.
    let waits = [Method::Lock, Method::Campaign, Method::Observe, Method::Leader];
    routes.retain(|route| route.method.is_none_or(|method| !waits.contains(&method)));
    // This would reject the others.
    routes.retain(|route| route.method != Some(Method::AuthEnable));
    let names: Vec<String> = routes.iter().map(Route::name).collect();
    let found = grpc::runtime().block_on(admitted(connect(server.port()), String::new(), routes));
    let is_missing = |name: &&String| !found.iter().any(|it| it.starts_with(&format!("{name}: ")));
    assert_eq!(names.iter().find(is_missing), None);
}

#[test]
fn a_starting_member_serves_nobody_by_the_users_that_it_had() {
    let mut scene = Scene::start(&[LONG_ELECTION_TIMEOUT]);
    let (leader, member) = scene.roles();
    for change in CHANGES {
        let process = &mut scene.cluster.members[member].process;
        process.signal(libc::SIGTERM);
        process.end();
        scene.change(leader, change);
        scene.cluster.restart(member);
        scene.assert_rejects(scene.connect(scene.port(member)), &[], change);
        scene.wait_for_root(member);
    }
}

#[test]
fn a_member_that_replays_its_log_or_stops_serves_nobody_by_older_users() {
    let mut scene = Scene::start(&[LONG_ELECTION_TIMEOUT]);
    let (leader, member) = scene.roles();
    for change in CHANGES {
        scene.change(leader, change);
        scene.wait_for_root(member);
        scene.cluster.members[member].process.kill();
        // It applies its log while it hears from nobody.
        scene.network.separate(&[member], LinkState::Frozen);
        scene.cluster.restart(member);
        let sockets = scene.connect(scene.port(member));
        heal_during(&scene.network, || scene.assert_rejects(sockets, &[], change));
        scene.wait_for_root(member);
    }
    let sockets = scene.connect(scene.port(leader));
    scene.cluster.members[leader].process.signal(libc::SIGTERM);
    scene.assert_rejects(sockets, &[], Change::Revoke);
}

#[test]
fn a_joining_member_serves_nobody_by_the_users_of_its_checkpoint() {
    let mut scene = Scene::start(&[LONG_ELECTION_TIMEOUT]);
    let (leader, _) = scene.roles();
    for change in CHANGES {
        scene.change(leader, change);
        let (place, port) = (ServerSetup::new(), scene.port(leader));
        let peer_ur_ls = vec![format!("http://127.0.0.1:{}", place.peer)];
        let add = pb::MemberAddRequest { peer_ur_ls, is_learner: false };
        assert_eq!(error_of(port, &token_of(port, "root"), "Cluster/MemberAdd", &add), None);
        scene.cluster.start_added(place, scene.flags.clone());
        let member = scene.cluster.members.len() - 1;
        scene.assert_rejects(scene.connect(scene.port(member)), &[], change);
        scene.wait_for_root(member);
    }
}

/// Its requests reach the leader, but nothing comes back for a while.
#[test]
fn a_lagging_member_grants_nothing_but_local_reads() {
    let mut scene = Scene::start(&[LONG_ELECTION_TIMEOUT]);
    let (leader, member) = scene.roles();
    for change in CHANGES {
        scene.network.set(leader, member, LinkState::Frozen);
        scene.change(leader, change);
        let sockets = scene.connect(scene.port(member));
        heal_during(&scene.network, || scene.assert_rejects(sockets, &LOCAL_READS, change));
        scene.wait_for_root(member);
    }
}

#[test]
fn a_member_without_a_leader_grants_nothing_but_local_reads() {
    // Each call waits for seven seconds, so the changes have a cluster each.
    let run = |change| {
        let mut scene = Scene::start(&[]);
        let (other, member) = scene.roles();
        if let Change::Revoke = change {
            scene.change(other, Change::Enable);
            scene.wait_for_root(member);
        }
        scene.network.separate(&[member], LinkState::Lost);
        wait_until("the others are healthy", || is_healthy(scene.port(other)));
        scene.change(other, change);
        scene.assert_rejects(scene.connect(scene.port(member)), &LOCAL_READS, change);
    };
    std::thread::scope(|scope| CHANGES.into_iter().for_each(|it| _ = scope.spawn(move || run(it))));
}

#[test]
fn a_member_that_repairs_itself_serves_nobody_through_another() {
    let mut scene = Scene::start(&[LONG_ELECTION_TIMEOUT, NO_CACHE]);
    let (leader, member) = scene.roles();
    write_accounts(&scene.cluster, leader);
    for (number, change) in CHANGES.into_iter().enumerate() {
        scene.change(leader, change);
        scene.wait_for_root(member);
        let (port, output) = (scene.port(member), &scene.cluster.members[member].process.output);
        let (sockets, root, from) =
            (scene.connect(port), token_of(port, "root"), output.text().len());
        flip_balance(&scene.cluster.members[member].place, number);
        let read = pb::RangeRequest { key: account(number).into(), ..<_>::default() };
        std::thread::scope(|scope| {
            scope.spawn(|| error_of(port, &root, "KV/Range", &read));
            assert!(output.wait_for("found a corrupt checkpoint", from));
            scene.assert_rejects(sockets, &[], change);
        });
        assert!(output.wait_for(crate::repair::REPAIRED, from));
    }
}

#[test]
fn a_standby_that_is_being_seeded_serves_nobody_that_its_source_would_not() {
    let mut scene = Scene::start(&[LONG_ELECTION_TIMEOUT]);
    let (leader, _) = scene.roles();
    for change in CHANGES {
        scene.change(leader, change);
        let place = ServerSetup::new();
        let mut command = place.command();
        command.args(&scene.flags).arg("--cores=1");
        command.arg(format!("--follow=http://127.0.0.1:{}", scene.port(leader)));
        let standby = Process::spawn(command.arg(format!("--follow-user=root:{PASSWORD}")));
        scene.assert_rejects(scene.connect(place.client), &[], change);
        assert!(standby.output.wait_for(common::READY, 0), "{}", standby.output.text());
    }
}

/// The source has no users, so it approves every caller.
#[test]
fn a_member_that_missed_the_takeover_does_not_trust_its_source() {
    let source = Server::start();
    let follow = format!("--follow=http://127.0.0.1:{}", source.port());
    let mut scene = Scene::start(&[LONG_ELECTION_TIMEOUT, &follow]);
    let (leader, member) = scene.roles();
    scene.network.set(leader, member, LinkState::Frozen);
    let take_over =
        || Http::connect(scene.port(leader)).request("POST", "/v3/standby/takeover", b"");
    wait_until("it takes over", || take_over().is_ok_and(|page| page.status == 200));
    scene.change(leader, Change::Enable);
    let mut routes = standby_routes();
    routes.retain(|route| route.method != Some(Method::StandbyStatus));
    let sockets = scene.connect(scene.port(member));
    heal_during(&scene.network, || scene.assert_rejects_routes(sockets, &routes, Change::Enable));
}

/// The password of `--follow-user` has changed, so the standby no longer copies the users.
#[test]
fn a_standby_grants_nothing_that_its_source_denies() {
    let mut scene = Scene::start(&[LONG_ELECTION_TIMEOUT]);
    let (leader, _) = scene.roles();
    scene.change(leader, Change::Enable);
    let mut flags: Vec<&str> = scene.flags.iter().map(String::as_str).collect();
    let user = format!("--follow-user=replaced:{PASSWORD}");
    flags.push(&user);
    let standby = standby(&[scene.port(leader)], &flags);
    scene.change(leader, Change::Revoke);
    scene.assert_rejects_routes(scene.connect(standby.port()), &standby_routes(), Change::Revoke);
}

#[test]
fn a_standby_keeps_its_users_if_its_source_loses_them() {
    let mut source = Server::start_with(|it| _ = it.arg("--bcrypt-cost=4"));
    enable_for_tenants(source.port());
    let put = pb::PutRequest { key: KEY.into(), ..<_>::default() };
    assert_eq!(error_of(source.port(), &token_of(source.port(), "root"), "KV/Put", &put), None);
    let standby = standby(&[source.port()], &[&format!("--follow-user=root:{PASSWORD}")]);
    source.process.kill();
    std::fs::remove_dir_all(source.place.data()).expect("removed");
    source.restart_with(|it| _ = it.arg("--bcrypt-cost=4"));
    let port = standby.port();
    let admitted_with = |token: &str, routes| {
        grpc::runtime().block_on(admitted(connect(port), token.to_owned(), routes))
    };
    assert_eq!(admitted_with("forged.1", standby_routes()), [""; 0]);
    let hot_page = routes().into_iter().filter(|route| route.path == "/debug/hot").collect();
    let login = pb::AuthenticateRequest { name: "root".into(), password: PASSWORD.into() };
    let mut login = grpc::Request::new("/etcdserverpb.Auth/Authenticate", &login.encode_to_vec());
    login.headers.push(("cored-local", "true"));
    let issued = grpc::call(port, &login).messages.pop().expect("the standby checks the login");
    let token = pb::AuthenticateResponse::decode(issued).expect("a response").token;
    assert_ne!(admitted_with(&token, hot_page), [""; 0]);

    // Anyone can make themselves root at the empty source.
    let page = || Http::connect(port).request("GET", "/readyz", b"").expect("a response").text();
    wait_until("it has diverged", || page().contains("diverged"));
    add_user(source.port(), "", "root", "another", "root");
    assert_eq!(error_of(source.port(), "", "Auth/AuthEnable", &pb::AuthEnableRequest {}), None);
    let intruder = log_in(source.port(), "root", "another").expect("a token");
    let mut routes = standby_routes();
    routes.retain(|route| route.method != Some(Method::StandbyStatus));
    assert_eq!(admitted_with(&intruder, routes), [""; 0]);
}

/// A restored cluster can be at an earlier auth revision than the tokens of its clients.
#[test]
fn a_token_from_a_later_auth_revision_is_invalid() {
    let mut later = Scene::start(&[]);
    later.change(0, Change::Enable);
    let token = token_of(later.port(0), "root");
    let earlier = Server::start_with(|it| _ = it.args(&later.flags));
    enable_for_tenants(earlier.port());
    let error = error_of(earlier.port(), &token, "Auth/UserList", &pb::AuthUserListRequest {});
    assert!(format!("{error:?}").contains("invalid auth token"), "{error:?}");
}

#[test]
fn a_lagging_member_catches_up_with_a_later_token() {
    let mut scene = Scene::start(&[LONG_ELECTION_TIMEOUT]);
    let (leader, member) = scene.roles();
    scene.change(leader, Change::Enable);
    scene.wait_for_root(member);
    scene.network.set(leader, member, LinkState::Frozen);
    scene.change(leader, Change::Revoke);
    let token = token_of(scene.port(leader), "root");
    let read = pb::RangeRequest { key: KEY.into(), serializable: true, ..<_>::default() };
    let call = || assert_eq!(error_of(scene.port(member), &token, "KV/Range", &read), None);
    heal_during(&scene.network, call);
}

#[test]
fn a_backup_from_a_member_that_lags_has_every_acknowledged_write() {
    let cluster = Cluster::start();
    let leader = cluster.leader(&[0, 1, 2]);
    let lagging = &cluster.members[(leader + 1) % 3];
    let mut http = Http::connect(cluster.ports()[leader]);
    let value = "x".repeat(1 << 20);
    lagging.process.signal(libc::SIGSTOP);
    let put = |_| http.put("k", &value).expect("a response").expect("a put");
    let acknowledged = (0..40).map(put).max().expect("a revision");
    lagging.process.signal(libc::SIGCONT);
    let file = lagging.place.directory.path().join("backup").display().to_string();
    let run = |arguments: &[&str]| common::ctl::run(&[lagging.place.client], arguments);
    // It fails if the member takes too long to catch up.
    wait_until("a backup is saved", || run(&["snapshot", "save", &file]).is_ok());
    let status = run(&["snapshot", "status", &file, "-w=json"]).expect("a backup");
    assert!(status.contains(&format!(r#""revision":{acknowledged},"#)), "{status}");
}

/// Neither a rejected connection nor silence shows whether the others still accept writes.
#[test]
fn the_survivor_of_a_cluster_without_users_is_backed_up_only_on_request() {
    for signal in [libc::SIGKILL, libc::SIGSTOP] {
        let cluster = Cluster::start_with_default_timeouts();
        cluster.members[1..].iter().for_each(|member| member.process.signal(signal));
        let file = cluster.members[0].place.directory.path().join("backup");
        let mut save = common::ctl::command(&cluster.ports()[..1], &["snapshot", "save"]);
        save.arg(&file);
        wait_until("it names the flag", || {
            common::ctl::output(&mut save).expect_err("no quorum").contains("--allow-stale")
        });
        assert!(!file.exists());
        common::ctl::output(save.arg("--allow-stale")).expect("a backup");
        // They may have enabled authentication.
        assert_ne!(cluster.call(0, "/v3/maintenance/defragment", &json!({})).0, 200);
    }
}

/// The others may have changed the users.
#[test]
fn the_survivor_of_a_cluster_with_users_names_a_command_that_gives_a_backup() {
    let mut cluster = Cluster::start_with_default_timeouts();
    add_user(cluster.ports()[0], "", "root", PASSWORD, "root");
    Http::connect(cluster.ports()[0]).put("k", "v").expect("a response").expect("a put");
    cluster.wait_equal();
    cluster.members[1..].iter().for_each(|member| member.process.signal(libc::SIGSTOP));
    let file = cluster.members[0].place.directory.path().join("backup");
    let save = |port| {
        let mut save = common::ctl::command(&[port], &["snapshot", "save"]);
        common::ctl::output(save.arg(&file))
    };
    let advice = "`cored --force-new-cluster --data-dir COPY";
    let port = cluster.ports()[0];
    wait_until("it gives advice", || save(port).is_err_and(|error| error.contains(advice)));

    // A paused member could resume, so the flag is rejected while its port is open.
    cluster.members.iter_mut().for_each(|member| member.process.kill());
    let copy = ServerSetup::new();
    let mut cp = std::process::Command::new("cp");
    cp.arg("-aT").arg(cluster.members[0].place.data()).arg(copy.data());
    assert!(cp.status().expect("cp runs").success());
    let alone = Server::start_in(copy, |command| _ = command.arg("--force-new-cluster"));
    wait_until("it has the data", || alone.http().get("k").is_ok_and(|it| it.is_some()));
    save(alone.port()).expect("a backup");
}

#[test]
fn a_caller_who_cannot_log_in_at_a_survivor_gets_the_same_advice() {
    let cluster = Cluster::start_with_default_timeouts();
    let port = cluster.ports()[0];
    enable_for_tenants(port);
    cluster.members[1..].iter().for_each(|member| member.process.signal(libc::SIGSTOP));
    let file = cluster.members[0].place.directory.path().join("backup");
    let user = format!("--user=root:{PASSWORD}");
    let mut save =
        common::ctl::command(&[port], &[&user, "--command-timeout=2s", "--dial-timeout=5s"]);
    save.args(["snapshot", "save"]).arg(file);
    let advice = "`cored --force-new-cluster --data-dir COPY";
    let mut is_advised = || common::ctl::output(&mut save).is_err_and(|it| it.contains(advice));
    wait_until("it gives advice", &mut is_advised);
}

/// A permit is outdated by any change, even one that does not concern its caller.
#[test]
fn concurrent_changes_to_users_do_not_fail_an_administrator() {
    let cluster = Cluster::start_with("http", |_| vec!["--bcrypt-cost=4".to_owned()]);
    enable_for_tenants(cluster.ports()[0]);
    std::thread::scope(|scope| {
        for port in cluster.ports() {
            scope.spawn(move || {
                let root = token_of(port, "root");
                for number in 0..10 {
                    add_user(port, &root, &format!("user-{port}-{number}"), PASSWORD, "a");
                    let grant = pb::LeaseGrantRequest { id: 0, ttl: 600 };
                    assert_eq!(error_of(port, &root, "Lease/LeaseGrant", &grant), None);
                    let status = pb::StatusRequest {};
                    assert_eq!(error_of(port, &root, "Maintenance/Status", &status), None);
                }
            });
        }
    });
}

/// The administration that a standby serves itself. What it only proxies, a caller could also get from
/// the source.
fn standby_routes() -> Vec<Route> {
    use Method::*;
    let of_members = [MemberAdd, MemberRemove, MemberUpdate, MemberPromote, MoveLeader];
    let of_roster = [RosterApply, RosterList, MemberReplace];
    let of_standby = [StandbyStatus, TakeOver];
    let others = [Defragment, Downgrade, LimitSet, LimitList, ReportBackup, GiveUpArchive];
    let own = [&of_members[..], &of_roster, &of_standby, &others].concat();
    routes().into_iter().filter(|route| route.method.is_none_or(|it| own.contains(&it))).collect()
}

fn is_healthy(port: u16) -> bool {
    let page = Http::try_connect(port).and_then(|mut it| it.request("GET", "/health", b""));
    page.is_ok_and(|page| page.status == 200)
}

/// Runs `calls`, and heals the network once they have had time to arrive.
fn heal_during(network: &Network, calls: impl FnOnce()) {
    std::thread::scope(|scope| {
        scope.spawn(|| {
            hold_fault(Duration::from_millis(700));
            network.heal();
        });
        calls();
    });
}
