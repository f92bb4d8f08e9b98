//! The certificates and users of `cored dev --secure`. They match those of `docs/production.md`.
//!
//! ```text
//! DIR/tls/                         only its owner can open it
//!   member-ca.crt, member.{crt,key}    between the members
//!   client-ca.crt, server.{crt,key}    between members and clients
//!   root.{crt,key}, root.password      the user `root`
//!   app.{crt,key}                      the user `app`, which may use the keys below `/app/`
//! ```
//!
//! The keys of the two CAs are never stored. A browser that trusts `client-ca.crt` would otherwise
//! accept a certificate for any website from whoever gets hold of the directory.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{self, Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use cored_client::{Call, Client, Error, Settings};
use cored_config::tls::Pair;
use cored_net::tls::{self, Authority};
use cored_proto::authpb::{Permission, UserAddOptions, permission};
use cored_proto::etcdserverpb as pb;

/// Long enough that nobody has to renew the certificates of a directory.
const VALID_YEARS: u64 = 10;

/// The timeout of each call that creates the users.
const TIMEOUT: Duration = Duration::from_secs(30);

/// How often such a call is sent. A new cluster on a busy machine may change its leader meanwhile.
const ATTEMPTS_MAX: usize = 3;

const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// The directory with the certificates, their keys and the password.
pub(super) struct Secrets {
    /// Absolute, so that the printed commands work in any directory.
    directory: PathBuf,
}

impl Secrets {
    /// Returns the secrets in `data_dir` if the cluster `is_secure`, and creates them on its first
    /// start. Fails if an earlier run has made the other choice, because the members' URLs and
    /// users are stored in their data.
    pub(super) fn open(
        data_dir: &Path,
        is_secure: bool,
        has_members: bool,
    ) -> io::Result<Option<Secrets>> {
        let secrets = Secrets { directory: path::absolute(data_dir)?.join("tls") };
        let has_secrets = secrets.directory.try_exists()?;
        if is_secure != has_secrets && (has_secrets || has_members) {
            let earlier = if has_secrets { "with" } else { "without" };
            return Err(io::Error::other(format!(
                "{} was created {earlier} --secure; run it {earlier} that flag, or choose another \
                 --data-dir",
                data_dir.display()
            )));
        }
        if is_secure && !has_secrets {
            // The rename keeps an interrupted run from leaving only some of the files.
            let private = Permissions::from_mode(0o700);
            let mut new = tempfile::Builder::new().permissions(private).tempdir_in(data_dir)?;
            generate(new.path())?;
            fs::rename(new.path(), &secrets.directory)?;
            new.disable_cleanup(true);
        }
        Ok(is_secure.then_some(secrets))
    }

    /// Adds a member's TLS flags to its command line.
    pub(super) fn add_flags(&self, member: &mut Command) {
        for (flag, file) in [
            ("--cert-file", "server.crt"),
            ("--key-file", "server.key"),
            ("--trusted-ca-file", "client-ca.crt"),
            ("--peer-cert-file", "member.crt"),
            ("--peer-key-file", "member.key"),
            ("--peer-trusted-ca-file", "member-ca.crt"),
        ] {
            member.arg(flag).arg(self.directory.join(file));
        }
        member.args(["--client-cert-auth", "--peer-client-cert-auth"]);
    }

    /// Creates the users and enables authentication, unless it is enabled already. Until then, only
    /// the owner of the certificates can connect.
    pub(super) fn enable_authentication(&self, endpoints: Vec<String>) -> io::Result<()> {
        let password = fs::read_to_string(self.directory.join("root.password"))?;
        let pair = Pair {
            cert_file: self.directory.join("root.crt"),
            key_file: self.directory.join("root.key"),
        };
        let client = Client::new(Settings {
            endpoints,
            tls: Some(tls::Files {
                trusted_ca_file: Some(self.directory.join("client-ca.crt")),
                skips_verification: false,
                pair: Some(pair),
            }),
            dial_timeout: TIMEOUT,
            command_timeout: TIMEOUT,
            keepalive: (TIMEOUT, TIMEOUT),
            send_bytes_max: MESSAGE_BYTES_MAX,
            receive_bytes_max: MESSAGE_BYTES_MAX,
            ..Settings::default()
        });
        let created = cored_client::runtime()?.block_on(create_users(&client, password.trim_end()));
        created.map_err(|error| io::Error::other(format!("cannot create the users: {error}")))
    }

    /// The lines of the greeting that tell how to connect with a shell and with a browser.
    pub(super) fn instructions(&self) -> String {
        let file = |name: &str| quoted(&self.directory.join(name));
        let authority = file("client-ca.crt");
        let certificate = file("root.crt");
        let key = file("root.key");
        let bundle = file("root.p12");
        let password = file("root.password");
        format!(
            "  export ETCDCTL_CACERT={authority}
  export ETCDCTL_CERT={certificate}
  export ETCDCTL_KEY={key}

  That makes you the user root. With app.crt and app.key, you are app, who may use only /app/.

  Each member's URL shows the web UI. A browser needs the certificate and its key in one file:

    openssl pkcs12 -export -in {certificate} -inkey {key} -out {bundle}

  In the browser's certificate settings, import that file as your certificate,
  and {authority} as an authority.
  Then sign in as root, with the password in {password}

"
        )
    }
}

fn generate(directory: &Path) -> io::Result<()> {
    let hosts = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
    let members = Authority::create(directory, "member-ca", VALID_YEARS)?;
    members.issue("member", &hosts)?;
    let clients = Authority::create(directory, "client-ca", VALID_YEARS)?;
    clients.issue("server", &hosts)?;
    clients.issue("root", &[])?;
    clients.issue("app", &[])?;

    let mut random = [0; 16];
    getrandom::fill(&mut random).map_err(io::Error::other)?;
    let password = format!("{:032x}\n", u128::from_le_bytes(random));
    tls::replace_file(&directory.join("root.password"), 0o600, &password)
}

async fn create_users(client: &Client, root_password: &str) -> Result<(), Error> {
    if client.call(&pb::AuthStatusRequest {}).await?.enabled {
        return Ok(());
    }
    let permission = Permission {
        perm_type: permission::Type::Readwrite.into(),
        key: "/app/".into(),
        range_end: "/app0".into(),
    };
    ensure(client, pb::AuthRoleAddRequest { name: "app".into() }).await?;
    let grant = pb::AuthRoleGrantPermissionRequest { name: "app".into(), perm: Some(permission) };
    ensure(client, grant).await?;
    for (name, password) in [("root", root_password), ("app", "")] {
        let user = pb::AuthUserAddRequest {
            name: name.into(),
            password: password.into(),
            options: Some(UserAddOptions { no_password: password.is_empty() }),
            hashed_password: String::new(),
        };
        ensure(client, user).await?;
        ensure(client, pb::AuthUserGrantRoleRequest { user: name.into(), role: name.into() })
            .await?;
    }
    ensure(client, pb::AuthEnableRequest {}).await
}

/// Makes a change that an earlier attempt, or an interrupted run, may have made already.
async fn ensure(client: &Client, change: impl Call) -> Result<(), Error> {
    let mut attempts = 1;
    loop {
        match client.call(&change).await {
            Err(Error::Status { message, .. }) if message.ends_with("already exists") => {
                return Ok(());
            }
            Err(error) if !error.is_rejection() && attempts < ATTEMPTS_MAX => attempts += 1,
            result => return result.map(drop),
        }
    }
}

/// A path as one word for a shell.
fn quoted(path: &Path) -> String {
    let text = path.to_string_lossy();
    if text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c)) {
        return text.into_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}
