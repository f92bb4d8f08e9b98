use std::fs;
use std::time::Duration;

use cored_config::JwtOptions;
use cored_proto::authpb::User;
use cored_proto::etcdserverpb::WatchResponse;
use cored_proto::shape::{self, Kind, Shape};
use cored_proto::{Kind as Calls, Method};
use cored_store::redo::Auth;
use prost::encoding::encode_varint;

use super::*;
use crate::tests::double::{World, settings};
use crate::{Caller, Settings};

/// Builds a message with every string and bytes field filled in.
fn sample(shape: &'static Shape) -> Vec<u8> {
    const TEXT: &[u8] = b"http://x:1";
    let mut message = Vec::new();
    for field in shape.fields {
        let value = match field.kind {
            Kind::Bytes | Kind::String => TEXT.to_vec(),
            Kind::Message(inner) if !field.repeated => sample(inner),
            _ => continue,
        };
        encode_varint(u64::from(field.number << 3 | 2), &mut message);
        encode_varint(value.len() as u64, &mut message);
        message.extend(value);
        if field.oneof.is_some() {
            break;
        }
    }
    message
}

fn jwt_issuer() -> Arc<Issuer> {
    let directory = tempfile::tempdir().expect("a directory");
    let secret = directory.path().join("secret");
    fs::write(&secret, "many letters").expect("written");
    let (method, ttl) = ("HS256".to_owned(), Duration::from_secs(60));
    let private_key = Some(secret);
    let options =
        JwtOptions { method, public_key: None, private_key, ttl, has_external_issuer: false };
    let jwt = Jwt::open(&options).expect("a key");
    Arc::new(Issuer::Jwt(jwt.into(), Sessions::new(ttl, 1)))
}

#[test]
fn a_signed_token_is_valid_only_for_its_history_and_its_password() {
    let issuer = jwt_issuer();
    let root = User { name: "root".into(), password: "hash".into(), ..User::default() };
    let mut auth = Store::default();
    let users = vec![("root".into(), Some(root))];
    auth.apply(&Auth { enabled: true, revision: 4, users, roles: Vec::new() });
    let is_valid = |view: &EngineView, incarnation, hash: &str| {
        let binding = Binding { incarnation, credential: Binding::digest(hash.as_bytes()) };
        let (token, _) = issuer.issue("root", 4, binding, 1, 0).expect("signed");
        issuer.verify(&token, 0).expect("genuine").principal(&auth, view).is_some()
    };
    let restored = EngineView { incarnation: 7, ..EngineView::default() };
    assert!(is_valid(&restored, 7, "hash"));
    assert!(!is_valid(&restored, 7, "a stranger's"));
    assert!(!is_valid(&restored, 8, "hash") && !is_valid(&restored, 0, "hash"));
}

#[test]
fn a_password_change_invalidates_signed_tokens_for_every_method() {
    let issuer = jwt_issuer();
    let binding = Binding { incarnation: 0, credential: Binding::digest(b"old") };
    let (token, _) = issuer.issue("root", 4, binding, 1, 0).expect("signed");

    let mut world = World::with(Settings { issuer, ..settings() });
    let mut auth = Store::default();
    let mut set_password = |world: &mut World, revision, password: &'static str| {
        let roles = vec!["root".to_owned()];
        let root = User { name: "root".into(), password: password.into(), roles, options: None };
        let users = vec![("root".into(), Some(root))];
        auth.apply(&Auth { enabled: true, revision, users, roles: Vec::new() });
        world.model.auth = Arc::new(auth.clone());
        world.queue.publish(|view| view.auth = Some(world.model.auth.clone()));
    };
    let caller = || Caller { token: Some(token.clone()), ..Caller::default() };
    let list = "etcdserverpb.Auth/UserList";
    set_password(&mut world, 4, "old");
    let call = world.start_as(caller(), list, Vec::new().into());
    assert!(world.outcome(&call).expect("a response").is_ok(), "the token is valid");

    set_password(&mut world, 5, "new");
    for method in Method::ALL {
        let path = format!("{}/{}", method.service(), method.name());
        let Some(shape) = shape::find(method.input()) else { continue };
        if method.name() == "Authenticate" {
            continue;
        }
        let request = sample(shape).into();
        let rejection = if method.kind() == Calls::Unary {
            let call = world.start_as(caller(), &path, request);
            world.outcome(&call).expect(&path).expect_err(&path).message.into_owned()
        } else {
            let mut stream = world.open(&path, caller());
            world.send_bytes(&stream, request);
            let response = world.receive_or_end::<WatchResponse>(&mut stream);
            match response {
                Some(response) => response.cancel_reason,
                // As in etcd, this stream closes without an error.
                None if method.name() == "Observe" => continue,
                None => stream.end.expect(&path).message.into_owned(),
            }
        };
        assert!(rejection.contains("invalid auth token"), "{path}: {rejection}");
    }
}
