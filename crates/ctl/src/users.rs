//! The `auth`, `user` and `role` commands.

use bytes::Bytes;
use clap::{ArgAction, Args, Subcommand};
use cored_proto::authpb::permission::Type;
use cored_proto::authpb::{Permission, UserAddOptions};
use cored_proto::etcdserverpb::*;
use cored_store::types::prefix_end;

use crate::args::{NoArguments, is_stray};
use crate::client::{Call, Client, Error, Response as _};
use crate::failure::Failure;
use crate::flags::Context;
use crate::kv::{OPEN, exactly};
use crate::print::{Format, Outcome, Printer};
use crate::{go, stdin, terminal};

/// Manages authentication.
#[derive(Subcommand, Debug)]
pub enum Auth {
    /// Enables authentication. The root user must exist.
    Enable(NoArguments),
    /// Disables authentication.
    Disable(NoArguments),
    /// Shows whether authentication is enabled.
    Status(NoArguments),
}

impl Auth {
    pub async fn run(self, context: Context) -> Outcome {
        let (name, NoArguments { words }) = match &self {
            Auth::Enable(arguments) => ("enable", arguments),
            Auth::Disable(arguments) => ("disable", arguments),
            Auth::Status(arguments) => ("status", arguments),
        };
        let [] = exactly(words, &format!("auth {name} command does not accept any arguments"))?;
        let client = context.client()?;
        let out = &context.out;
        match self {
            Auth::Enable(_) => {
                enable(&client).await?;
                out.line("Authentication Enabled")
            }
            Auth::Disable(_) => {
                client.call(&AuthDisableRequest {}).await?;
                out.line("Authentication Disabled")
            }
            Auth::Status(_) => {
                let response = client.call(&AuthStatusRequest {}).await?;
                let status = format!("Authentication Status: {}", response.enabled);
                let revision = format!("AuthRevision: {}", response.auth_revision);
                out.lines_or_message([status, revision], &response)
            }
        }
    }
}

/// Enables authentication, first granting the root role to the root user if needed.
async fn enable(client: &Client) -> Result<(), Error> {
    let root = || "root".to_owned();
    match client.call(&AuthEnableRequest {}).await {
        Err(Error::Status { message, .. })
            if message == "etcdserver: root user does not have root role" =>
        {
            match client.call(&AuthRoleAddRequest { name: root() }).await {
                Err(Error::Status { message, .. })
                    if message == "etcdserver: role name already exists" => {}
                added => {
                    added?;
                }
            }
            let request = AuthUserGrantRoleRequest { user: root(), role: root() };
            client.call(&request).await?;
            client.call(&AuthEnableRequest {}).await.map(drop)
        }
        enabled => enabled.map(drop),
    }
}

/// The arguments of a command that takes the name of a user or role.
#[derive(Args, Debug)]
pub struct Name {
    #[arg(value_name = "NAME")]
    words: Vec<String>,
}

/// Makes a change, and prints `text` or the response.
async fn change(context: &Context, request: &impl Call, text: &str) -> Outcome {
    context.out.done(text, &context.client()?.call(request).await?)
}

/// Manages users.
#[derive(Subcommand, Debug)]
pub enum User {
    /// Creates a user.
    Add {
        /// User name and optional password. Prompts for the password if it is omitted.
        #[arg(value_name = "NAME[:PASSWORD]")]
        words: Vec<String>,
        /// Set to false to read the password, as the only line of standard input, without prompting.
        #[arg(long, action = ArgAction::Set, value_parser = go::parse_bool, num_args = 0..=1,
            require_equals = true, default_value = "true", default_missing_value = "true", value_name = "BOOL")]
        interactive: bool,
        /// The new user's password.
        #[arg(long, default_value = "", hide_default_value = true, value_name = "PASSWORD")]
        new_user_password: String,
        /// Create the user without a password, for certificate authentication.
        #[arg(long)]
        no_password: bool,
    },
    /// Deletes a user.
    Delete(Name),
    /// Shows a user's roles.
    Get {
        #[arg(value_name = "NAME")]
        words: Vec<String>,
        /// Also show each role's permissions.
        #[arg(long)]
        detail: bool,
    },
    /// Lists all users.
    List(NoArguments),
    /// Changes a user's password.
    Passwd {
        #[arg(value_name = "NAME")]
        words: Vec<String>,
        /// Set to false to read the password, as the only line of standard input, without prompting.
        #[arg(long, action = ArgAction::Set, value_parser = go::parse_bool, num_args = 0..=1,
            require_equals = true, default_value = "true", default_missing_value = "true", value_name = "BOOL")]
        interactive: bool,
    },
    /// Grants a role to a user.
    GrantRole {
        #[arg(value_name = "NAME ROLE")]
        words: Vec<String>,
    },
    /// Revokes a role from a user.
    RevokeRole {
        #[arg(value_name = "NAME ROLE")]
        words: Vec<String>,
    },
}

impl User {
    pub async fn run(self, context: Context) -> Outcome {
        const MISSING_ARGUMENT: &str = "requires user name as its argument";
        let out = &context.out;
        match self {
            User::Add { words, interactive, new_user_password, no_password } => {
                let [word] = exactly(&words, &format!("user add command {MISSING_ARGUMENT}"))?;
                let (name, password) = new_user(word, new_user_password, no_password, interactive)?;
                let options = Some(UserAddOptions { no_password });
                let text = format!("User {name} created");
                let request =
                    AuthUserAddRequest { name, password, options, hashed_password: String::new() };
                change(&context, &request, &text).await
            }
            User::Delete(Name { words }) => {
                let [name] = exactly(&words, &format!("user delete command {MISSING_ARGUMENT}"))?;
                let request = AuthUserDeleteRequest { name: name.clone() };
                change(&context, &request, &format!("User {name} deleted")).await
            }
            User::Get { words, detail } => {
                let [name] = exactly(&words, &format!("user get command {MISSING_ARGUMENT}"))?;
                let client = context.client()?;
                let response = client.call(&AuthUserGetRequest { name: name.clone() }).await?;
                let name = out.name(name);
                if detail {
                    out.line(format_args!("User: {name}"))?;
                    for role in response.roles {
                        out.line("")?;
                        let response =
                            client.call(&AuthRoleGetRequest { role: role.clone() }).await?;
                        show_role(out, &role, &response)?;
                    }
                    return Ok(());
                }
                let spaced = |role: &String| format!(" {}", out.name(role));
                let roles: String = response.roles.iter().map(spaced).collect();
                out.lines_or_message([format!("User: {name}\nRoles:{roles}")], &response)
            }
            User::List(NoArguments { words }) => {
                let [] = exactly(&words, "user list command requires no arguments")?;
                let response = context.client()?.call(&AuthUserListRequest {}).await?;
                out.lines_or_message(response.users.iter().map(|user| out.name(user)), &response)
            }
            User::Passwd { words, interactive } => {
                let [name] = exactly(&words, &format!("user passwd command {MISSING_ARGUMENT}"))?;
                let password = new_password(name, interactive)?;
                let request = AuthUserChangePasswordRequest {
                    name: name.clone(),
                    password,
                    hashed_password: String::new(),
                };
                change(&context, &request, "Password updated").await
            }
            User::GrantRole { words } => {
                let text = "user grant command requires user name and role name as its argument";
                let [user, role] = exactly(&words, text)?;
                let request = AuthUserGrantRoleRequest { user: user.clone(), role: role.clone() };
                change(&context, &request, &format!("Role {role} is granted to user {user}")).await
            }
            User::RevokeRole { words } => {
                let text = "user revoke-role requires user name and role name as its argument";
                let [name, role] = exactly(&words, text)?;
                let request = AuthUserRevokeRoleRequest { name: name.clone(), role: role.clone() };
                change(&context, &request, &format!("Role {role} is revoked from user {name}"))
                    .await
            }
        }
    }
}

/// Returns a new user's name and password. With a flag for the password, the name may have a colon.
fn new_user(
    word: &str,
    password: String,
    has_no_password: bool,
    is_interactive: bool,
) -> Result<(String, String), Failure> {
    match word.split_once(':') {
        _ if has_no_password && !password.is_empty() => Err(Failure::bad_args(
            "`--no-password` and `--new-user-password` cannot be set at the same time, choose one",
        )),
        _ if has_no_password => Ok((word.to_owned(), String::new())),
        _ if !password.is_empty() => Ok((word.to_owned(), usable(password)?)),
        Some(("", _)) => Err(Failure::bad_args("empty user name is not allowed")),
        Some((name, password)) => Ok((name.to_owned(), usable(password.to_owned())?)),
        None => Ok((word.to_owned(), new_password(word, is_interactive)?)),
    }
}

/// An unset variable must not create an open account, nor a file's line ending a password that nobody can type.
fn usable(password: String) -> Result<String, Failure> {
    if password.is_empty() {
        return Err(Failure::bad_args("empty password"));
    }
    if password.contains(|c| c != '\t' && is_stray(c)) {
        return Err(Failure::bad_args(
            "the password has a control character or a byte order mark. If it comes from a file with \
             CRLF line endings, convert that file",
        ));
    }
    Ok(password)
}

/// Reads the only line of standard input that has text.
fn password_from_stdin() -> Result<String, Failure> {
    let mut password = String::new();
    while password.trim().is_empty() {
        let Some(line) = stdin::line()? else { return usable(String::new()) };
        password = line;
    }
    if stdin::has_more_text(false)? {
        return Err(Failure::bad_args("standard input has several lines, but a password has one"));
    }
    // Such white space may be a part of the password, or come from the file's layout.
    if password.trim() != password
        || password.contains(|c: char| c.is_whitespace() && !c.is_ascii())
    {
        return Err(Failure::bad_args(
            "the password in standard input has white space at one end, or a no-break space. \
             Remove that, or type the password at the prompt",
        ));
    }
    usable(password)
}

/// Prompts twice for a new password, or reads it from standard input.
fn new_password(name: &str, is_interactive: bool) -> Result<String, Failure> {
    if !is_interactive {
        stdin::reserve();
        return password_from_stdin();
    }
    let password = usable(terminal::prompt_secret(&format!("Password of {name}: "))?)?;
    let again =
        terminal::prompt_secret(&format!("Type password of {name} again for confirmation: "))?;
    if password != again {
        return Err(Failure::bad_args("given passwords are different"));
    }
    Ok(password)
}

/// The keys that a permission covers.
#[derive(Args, Debug)]
pub struct Keys {
    /// Apply to all keys with the prefix KEY.
    #[arg(long)]
    prefix: bool,
    /// Apply to KEY and all keys after it.
    #[arg(long)]
    from_key: bool,
}

/// Manages roles.
#[derive(Subcommand, Debug)]
pub enum Role {
    /// Creates a role.
    Add(Name),
    /// Deletes a role.
    Delete(Name),
    /// Shows a role's permissions.
    Get(Name),
    /// Lists all roles.
    List(NoArguments),
    /// Grants a permission to a role.
    GrantPermission {
        /// The role, the permission type (read, write or readwrite), and a key or range.
        #[arg(value_name = "NAME TYPE KEY [RANGE_END]")]
        words: Vec<String>,
        #[command(flatten)]
        keys: Keys,
    },
    /// Revokes a permission from a role.
    RevokePermission {
        /// The role, and the permission's key or range.
        #[arg(value_name = "NAME KEY [RANGE_END]")]
        words: Vec<String>,
        #[command(flatten)]
        keys: Keys,
    },
}

impl Role {
    pub async fn run(self, context: Context) -> Outcome {
        const MISSING_ARGUMENT: &str = "command requires role name as its argument";
        let out = &context.out;
        match self {
            Role::Add(Name { words }) => {
                let [name] = exactly(&words, &format!("role add {MISSING_ARGUMENT}"))?;
                let request = AuthRoleAddRequest { name: name.clone() };
                change(&context, &request, &format!("Role {name} created")).await
            }
            Role::Delete(Name { words }) => {
                let [role] = exactly(&words, &format!("role delete {MISSING_ARGUMENT}"))?;
                let request = AuthRoleDeleteRequest { role: role.clone() };
                change(&context, &request, &format!("Role {role} deleted")).await
            }
            Role::Get(Name { words }) => {
                let [role] = exactly(&words, &format!("role get {MISSING_ARGUMENT}"))?;
                let request = AuthRoleGetRequest { role: role.clone() };
                show_role(out, role, &context.client()?.call(&request).await?)
            }
            Role::List(NoArguments { words }) => {
                let [] = exactly(&words, "role list command requires no arguments")?;
                let response = context.client()?.call(&AuthRoleListRequest {}).await?;
                match out.format() {
                    Format::Fields => {
                        out.header(response.header())?;
                        let quoted = |role: &String| format!(" {}", go::quoted(role));
                        let roles: String = response.roles.iter().map(quoted).collect();
                        out.line(format_args!("\"Roles\" :{roles}"))
                    }
                    _ => out
                        .lines_or_message(response.roles.iter().map(|it| out.name(it)), &response),
                }
            }
            Role::GrantPermission { words, keys } => {
                let ([name, kind, _] | [name, kind, _, _]) = &words[..] else {
                    return Err(Failure::bad_args(ARGUMENTS_TO_GRANT));
                };
                let kind = match kind.to_uppercase().as_str() {
                    "READ" => Type::Read,
                    "WRITE" => Type::Write,
                    "READWRITE" => Type::Readwrite,
                    _ => return Err(Failure::bad_args(format!("invalid permission type: {kind}"))),
                };
                let (key, range_end) = range(&words[2..], &keys)?;
                let perm = Some(Permission { perm_type: kind.into(), key, range_end });
                let request = AuthRoleGrantPermissionRequest { name: name.clone(), perm };
                change(&context, &request, &format!("Role {name} updated")).await
            }
            Role::RevokePermission { words, keys } => {
                let ([role, shown] | [role, shown, _]) = &words[..] else {
                    return Err(Failure::bad_args(ARGUMENTS_TO_REVOKE));
                };
                let (key, range_end) = range(&words[1..], &keys)?;
                let text = match &range_end[..] {
                    b"" => format!("Permission of key {shown} is revoked from role {role}"),
                    OPEN => {
                        let text = "is revoked from role";
                        format!("Permission of range [{shown}, <open ended> {text} {role}")
                    }
                    end => {
                        let end = String::from_utf8_lossy(end);
                        format!("Permission of range [{shown}, {end}) is revoked from role {role}")
                    }
                };
                let role = role.clone();
                let request = AuthRoleRevokePermissionRequest { role, key, range_end };
                change(&context, &request, &text).await
            }
        }
    }
}

const ARGUMENTS_TO_GRANT: &str =
    "role grant command requires role name, permission type, and key [endkey] as its argument";
const ARGUMENTS_TO_REVOKE: &str =
    "role revoke-permission command requires role name and key [endkey] as its argument";

/// Returns a permission's `key` and `range_end`. `OPEN` as the end means no upper bound.
fn range(words: &[String], keys: &Keys) -> Result<(Bytes, Bytes), Failure> {
    let key: Bytes = words[0].clone().into();
    if keys.prefix && keys.from_key {
        return Err(Failure::bad_args("--from-key and --prefix flags are mutually exclusive"));
    }
    let end = match words.get(1) {
        Some(_) if keys.prefix || keys.from_key => {
            let flag = if keys.prefix { "--prefix" } else { "--from-key" };
            return Err(Failure::bad_args(format!("unexpected endkey argument with {flag} flag")));
        }
        Some(end) => end.clone().into(),
        None if keys.prefix && !key.is_empty() => prefix_end(&key).into(),
        None if keys.prefix || keys.from_key => OPEN.into(),
        None => Bytes::new(),
    };
    // Keys cannot be empty, so an empty one means the first key.
    Ok((if key.is_empty() { OPEN.into() } else { key }, end))
}

fn show_role(out: &Printer, role: &str, response: &AuthRoleGetResponse) -> Outcome {
    match out.format() {
        Format::Simple => {
            out.line(format_args!("Role {}", out.name(role)))?;
            for (title, kind) in [("KV Read:", Type::Read), ("KV Write:", Type::Write)] {
                out.line(title)?;
                if role == "root" && response.perm.is_empty() {
                    out.line("\t[, <open ended>")?;
                }
                let is_shown = |permission: &&Permission| {
                    [kind, Type::Readwrite].contains(&permission.perm_type())
                };
                for permission in response.perm.iter().filter(is_shown) {
                    out.text(&permission_line(out, permission))?;
                }
            }
            Ok(())
        }
        Format::Fields => {
            out.header(response.header())?;
            response.perm.iter().try_for_each(|permission| {
                let kind = permission.perm_type().as_str_name();
                out.line(format_args!("\"PermType\" :  {kind}"))?;
                out.field("Key", go::quoted(&permission.key))?;
                out.field("RangeEnd", go::quoted(&permission.range_end))
            })
        }
        _ => out.message(response),
    }
}

fn permission_line(out: &Printer, Permission { key, range_end, .. }: &Permission) -> Vec<u8> {
    let start = &out.word(key)[..];
    let mut line = match &range_end[..] {
        b"" => [b"\t", start].concat(),
        OPEN => [b"\t[", start, b", <open ended>"].concat(),
        end => [b"\t[", start, b", ", &out.word(end), b")"].concat(),
    };
    if !key.is_empty() && !range_end.is_empty() && prefix_end(key) == **range_end {
        line.extend([b" (prefix ", start, b")"].concat());
    }
    line.push(b'\n');
    line
}
