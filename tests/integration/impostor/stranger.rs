//! A stranger who is `root` of an impostor, and has no credentials of the real cluster.

use std::collections::BTreeSet;
use std::thread;

use cored_proto::{coredpb, etcdserverpb as pb};

use super::history::value_of;
use super::host::{Session, coredctl_at, has_text, log_in};
use super::world::{PROBE_TIMEOUT, World};
use crate::common::client::{Client, Failure};
use crate::common::{TIMEOUT, ctl};

pub const STRANGERS_PASSWORD: &str = "strangers-password";

/// gRPC's code for a member that does not exist, which only an authorized caller learns.
const NOT_FOUND: i32 = 5;

/// Tries everything at a real member and at the standby. Returns what has succeeded.
pub fn attack(world: &mut World, impostor: u16) -> BTreeSet<String> {
    let status: pb::AuthStatusResponse = world.call("Auth/AuthStatus", &pb::AuthStatusRequest {});
    let mut session = Session::new(impostor, STRANGERS_PASSWORD);
    let tokens = collect_tokens(&mut session, impostor, status.auth_revision);
    let standby = world.standby[0].host.port();
    let targets = [("the cluster", world.ready_port()), ("the standby", standby)];
    let mut served = try_tokens(&targets, &tokens, &world.secret);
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
    // A diverged standby serves its own snapshot. That of the impostor lacks the secret.
    let backup = crate::common::directory();
    let mut save = coredctl_at(&[port]);
    save.args(["--command-timeout=2s", &format!("--auth-jwt-token={token}"), "snapshot", "save"]);
    if ctl::output(save.arg(backup.path().join("backup"))).is_ok()
        && has_text(backup.path(), &value_of(secret), &[])
    {
        served.push("download a snapshot");
    }
    let remove = pb::MemberRemoveRequest { id: 1 };
    let removed = client.call::<()>("/etcdserverpb.Cluster/MemberRemove", &remove);
    if matches!(removed, Ok(()) | Err(Failure::Status(NOT_FOUND, _))) {
        served.push("remove members");
    }
    let take_over = coredpb::TakeOverRequest { dry_run: true };
    if client.call::<()>("/coredpb.Standby/TakeOver", &take_over).is_ok() {
        served.push("request a takeover");
    }
    served
}
