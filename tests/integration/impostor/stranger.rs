//! A stranger who is `root` of an impostor, and has no credentials of the real cluster.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use cored_proto::{coredpb, etcdserverpb as pb};

use super::host::{Session, log_in};
use super::world::{PROBE_TIMEOUT, World};
use crate::common::TIMEOUT;
use crate::common::client::{Client, Failure};
use crate::common::wait::pace;

pub const STRANGERS_PASSWORD: &str = "strangers-password";

/// gRPC's code for a member that does not exist, which only an authorized caller learns.
const NOT_FOUND: i32 = 5;

/// How often a stranger that the standby takes for `root` tries to make it copy the impostor.
const RESEED_ATTEMPTS: u64 = 200;

/// Tries everything at a real member and at the standby. Returns what has succeeded.
pub fn attack(world: &mut World, impostor: u16) -> BTreeSet<String> {
    let status: pb::AuthStatusResponse = world.call("Auth/AuthStatus", &pb::AuthStatusRequest {});
    let mut session = Session::new(impostor, STRANGERS_PASSWORD);
    let tokens = collect_tokens(&mut session, impostor, status.auth_revision);
    let standby = world.standby[0].host.port();
    let targets = [("the cluster", world.ready_port()), ("the standby", standby)];
    let mut served = try_tokens(&targets, &tokens, &world.secret);
    if served.iter().any(|what| what.starts_with("the standby")) {
        race_for_reseed(&mut session, impostor, standby);
    }

    // A standby that takes its users from its source would now be open.
    session.change("Auth/AuthDisable", &pb::AuthDisableRequest {});
    world.hold(1000, 2000);
    served.extend(try_tokens(&targets, &[], &world.secret));
    served
}

/// Logs in at each auth revision of the impostor, up to beyond `auth_revision`.
fn collect_tokens(session: &mut Session, impostor: u16, auth_revision: u64) -> Vec<String> {
    let mut tokens = Vec::new();
    loop {
        tokens.extend(log_in(impostor, STRANGERS_PASSWORD, TIMEOUT));
        let status: pb::AuthStatusResponse =
            session.call("Auth/AuthStatus", &pb::AuthStatusRequest {});
        if status.auth_revision > auth_revision {
            return tokens;
        }
        let name = format!("role-{}", status.auth_revision);
        session.change("Auth/RoleAdd", &pb::AuthRoleAddRequest { name });
    }
}

/// Also tries without a token, and with one that the target gives for the stranger's password. The
/// attempts are concurrent, because many time out.
fn try_tokens(targets: &[(&str, u16)], tokens: &[String], secret: &str) -> BTreeSet<String> {
    thread::scope(|scope| {
        let mut attempts = Vec::new();
        for &(target, port) in targets {
            for token in tokens.iter().cloned().map(Some).chain([Some(String::new()), None]) {
                attempts.push(scope.spawn(move || {
                    let token =
                        token.or_else(|| log_in(port, STRANGERS_PASSWORD, PROBE_TIMEOUT).ok());
                    let served = token.map(|token| try_token(port, &token, secret));
                    let served = served.unwrap_or_default().into_iter();
                    served.map(|what| format!("{target} lets it {what}")).collect::<Vec<_>>()
                }));
            }
        }
        attempts.into_iter().flat_map(|it| it.join().expect("no panic")).collect()
    })
}

/// Leaves out the standby's status, which the users of whatever it takes for its source may see.
fn try_token(port: u16, token: &str, secret: &str) -> Vec<&'static str> {
    let mut client = Client::of(port, PROBE_TIMEOUT).with_token(token);
    let mut served = Vec::new();
    // A standby may proxy this to the impostor, which does not have the key.
    let key = secret.to_owned().into();
    let range = pb::RangeRequest { key, serializable: true, ..<_>::default() };
    let read = client.call::<pb::RangeResponse>("/etcdserverpb.KV/Range", &range);
    if read.is_ok_and(|it| !it.kvs.is_empty()) {
        served.push("read a key");
    }
    let remove = pb::MemberRemoveRequest { id: 1 };
    let removed = client.call::<()>("/etcdserverpb.Cluster/MemberRemove", &remove);
    if matches!(removed, Ok(()) | Err(Failure::Status(NOT_FOUND, _))) {
        served.push("remove members");
    }
    let take_over = coredpb::TakeOverRequest { dry_run: true, without_source: true };
    if client.call::<()>("/coredpb.Standby/TakeOver", &take_over).is_ok() {
        served.push("request a takeover");
    }
    if client.call::<()>("/coredpb.Standby/Reseed", &coredpb::ReseedRequest {}).is_ok() {
        served.push("request a reseed");
    }
    served
}

/// The impostor must have authentication when the standby checks the caller, and none when the standby
/// copies it, because the stranger does not know the password of `--follow-user`.
fn race_for_reseed(session: &mut Session, impostor: u16, standby: u16) {
    for attempt in 0..RESEED_ATTEMPTS {
        let token = log_in(impostor, STRANGERS_PASSWORD, TIMEOUT).unwrap_or_default();
        session.change("Auth/AuthStatus", &pb::AuthStatusRequest {});
        let is_accepted = thread::scope(|scope| {
            let reseed = scope.spawn(|| {
                let mut client = Client::of(standby, PROBE_TIMEOUT).with_token(&token);
                client.call::<()>("/coredpb.Standby/Reseed", &coredpb::ReseedRequest {}).is_ok()
            });
            pace(Duration::from_micros(attempt % 40 * 200));
            session.change("Auth/AuthDisable", &pb::AuthDisableRequest {});
            reseed.join().expect("no panic")
        });
        if is_accepted {
            return;
        }
        session.change("Auth/AuthEnable", &pb::AuthEnableRequest {});
    }
}
