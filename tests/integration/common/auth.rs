//! Authenticated gRPC calls, and the setup of users and roles.

use cored_proto::authpb::{Permission, permission::Type};
use cored_proto::etcdserverpb as pb;
use prost::Message;

use super::grpc::{self, Request};

/// Makes a call such as `KV/Put`, with `token` unless it is empty. Returns the response, or the
/// error code and message.
pub fn call_with_token<A: Message + Default>(
    port: u16,
    token: &str,
    path: &str,
    request: &impl Message,
) -> Result<A, (i32, String)> {
    let path = format!("/etcdserverpb.{path}");
    let mut call = Request::new(&path, &request.encode_to_vec());
    if !token.is_empty() {
        call.headers.push(("token", token));
    }
    let reply = grpc::call(port, &call);
    match reply.code {
        0 => Ok(A::decode(reply.messages[0].clone()).expect("a response of this type")),
        code => Err((code, reply.text)),
    }
}

/// The error of a call, or `None` for success.
pub fn error_of(
    port: u16,
    token: &str,
    path: &str,
    request: &impl Message,
) -> Option<(i32, String)> {
    // `AuthEnableRequest` has no fields, so any response can be decoded as that type.
    call_with_token::<pb::AuthEnableRequest>(port, token, path, request).err()
}

pub fn log_in(port: u16, name: &str, password: &str) -> Result<String, (i32, String)> {
    let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
    call_with_token::<pb::AuthenticateResponse>(port, "", "Auth/Authenticate", &request)
        .map(|it| it.token)
}

pub fn add_user(port: u16, token: &str, name: &str, password: &str, role: &str) {
    let add = pb::AuthUserAddRequest {
        name: name.into(),
        password: password.into(),
        ..Default::default()
    };
    assert_eq!(error_of(port, token, "Auth/UserAdd", &add), None);
    let grant = pb::AuthUserGrantRoleRequest { user: name.into(), role: role.into() };
    assert_eq!(error_of(port, token, "Auth/UserGrantRole", &grant), None);
}

pub fn add_role(port: u16, token: &str, name: &str, kind: Type, key: &str, range_end: &str) {
    let add = pb::AuthRoleAddRequest { name: name.into() };
    assert_eq!(error_of(port, token, "Auth/RoleAdd", &add), None);
    let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
    let perm = Some(Permission { perm_type: kind as i32, key, range_end });
    let grant = pb::AuthRoleGrantPermissionRequest { name: name.into(), perm };
    assert_eq!(error_of(port, token, "Auth/RoleGrantPermission", &grant), None);
}

/// The password of the users of [`enable_for_tenants`].
pub const PASSWORD: &str = "open-sesame";

/// Adds `root`, and `a` and `b`, who may read and write `a/…` and `b/…`. Enables authentication.
pub fn enable_for_tenants(port: u16) {
    add_user(port, "", "root", PASSWORD, "root");
    for name in ["a", "b"] {
        add_role(port, "", name, Type::Readwrite, &format!("{name}/"), &format!("{name}0"));
        add_user(port, "", name, PASSWORD, name);
    }
    assert_eq!(error_of(port, "", "Auth/AuthEnable", &pb::AuthEnableRequest {}), None);
}

/// Logs in a user of [`enable_for_tenants`].
pub fn token_of(port: u16, name: &str) -> String {
    log_in(port, name, PASSWORD).expect("logged in")
}
