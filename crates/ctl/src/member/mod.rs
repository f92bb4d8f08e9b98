//! `member`: cluster membership commands.

mod replace;

use clap::Subcommand;
use cored_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest,
};
use serde_json::Value;

use crate::client::{Call, Response};
use crate::failure::Failure;
use crate::flags::Context;
use crate::go;
use crate::kv::{exactly, is_serializable};
use crate::print::{Format, Outcome, Printer, value};

const COLUMNS: [&str; 6] = ["ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER"];

/// Manages cluster membership.
#[derive(Subcommand, Debug)]
pub enum Members {
    /// Adds a member and prints the environment variables to start it with.
    Add {
        /// Name of the new member.
        #[arg(value_name = "NAME")]
        words: Vec<String>,
        /// The member's peer URLs.
        #[arg(long, default_value = "", hide_default_value = true, value_name = "URL,…")]
        peer_urls: String,
        /// Add it as a learner, which does not vote until promoted.
        #[arg(long)]
        learner: bool,
    },
    /// Grows or shrinks the cluster to exactly these members.
    ///
    /// New members are admitted when they start with --membership auto. The others are removed
    /// only once all of these vote.
    Apply {
        /// Names and peer URLs, as in --initial-cluster.
        #[arg(value_name = "NAME=URL,…")]
        roster: String,
        /// Wait until the cluster has these members.
        #[arg(long)]
        wait: bool,
    },
    /// Removes a member.
    Remove {
        /// Member ID, in hexadecimal.
        #[arg(value_name = "ID")]
        words: Vec<String>,
    },
    /// Replaces a lost member with an empty one, and prints the settings to start that with.
    ///
    /// A majority must agree that it is lost. It can be run again after an interruption.
    Replace {
        /// Name of the lost member.
        name: String,
        /// The new member's peer URLs [default: those of the lost member].
        #[arg(long, value_name = "URL,…")]
        peer_urls: Option<String>,
        /// Do not ask before removing the member.
        #[arg(long)]
        yes: bool,
    },
    /// Updates a member's peer URLs.
    Update {
        /// Member ID, in hexadecimal.
        #[arg(value_name = "ID")]
        words: Vec<String>,
        /// The member's new peer URLs.
        #[arg(long, default_value = "", hide_default_value = true, value_name = "URL,…")]
        peer_urls: String,
    },
    /// Lists all members: ID, status, name, peer URLs, client URLs and learner flag.
    List {
        /// l (linearizable) or s (serializable: may be stale, but needs no quorum).
        #[arg(long, default_value = "l")]
        consistency: String,
    },
    /// Promotes a learner to a voting member.
    Promote {
        /// Member ID, in hexadecimal.
        #[arg(value_name = "ID")]
        words: Vec<String>,
    },
}

impl Members {
    pub async fn run(self, context: Context) -> Outcome {
        let out = &context.out;
        match self {
            Members::Add { words, peer_urls, learner } => {
                add(&context, &words, &peer_urls, learner).await
            }
            Members::Apply { roster, wait } => crate::roster::apply(&context, &roster, wait).await,
            Members::Remove { words } => {
                let id = id(&words)?;
                change(&context, &MemberRemoveRequest { id }, id, "removed from").await
            }
            Members::Replace { name, peer_urls, yes } => {
                replace::run(&context, &name, peer_urls.as_deref(), yes).await
            }
            Members::Update { words, peer_urls } => {
                let id = id(&words)?;
                let request = MemberUpdateRequest { id, peer_ur_ls: urls(&peer_urls)? };
                change(&context, &request, id, "updated in").await
            }
            Members::Promote { words } => {
                let id = id(&words)?;
                change(&context, &MemberPromoteRequest { id }, id, "promoted in").await
            }
            Members::List { consistency } => {
                let linearizable = !is_serializable(&consistency)?;
                let response = context.client()?.call(&MemberListRequest { linearizable }).await?;
                let rows: Vec<_> = response.members.iter().map(row).collect();
                match out.format() {
                    Format::Simple | Format::Table => out.rows(&COLUMNS, &rows),
                    Format::Fields => {
                        out.header(response.header())?;
                        response.members.iter().try_for_each(|member| fields(out, member))
                    }
                    _ => message(out, &response),
                }
            }
        }
    }
}

async fn add(context: &Context, words: &[String], peer_urls: &str, is_learner: bool) -> Outcome {
    let name = match words {
        [name] => name,
        [] => return Err(Failure::bad_args("member name not provided")),
        words => {
            let is_url = |word: &&String| word.to_lowercase().starts_with("http");
            let urls = words.iter().filter(is_url);
            let hints = urls.map(|url| format!(", did you mean --peer-urls={url}"));
            let hints = hints.collect::<String>();
            return Err(Failure::bad_args(format!("too many arguments{hints}")));
        }
    };
    let out = &context.out;
    let request = MemberAddRequest { peer_ur_ls: urls(peer_urls)?, is_learner };
    let response = context.client()?.call(&request).await?;
    let member = response.member.clone().unwrap_or_default();
    let header = response.header.unwrap_or_default();
    let how = if member.is_learner { " as learner " } else { " " };
    let text = format!("Member {:16x} added{how}to cluster {:16x}", member.id, header.cluster_id);
    if out.format() != Format::Simple {
        return message(out, &response);
    }
    out.line(text)?;
    print_variables(out, &response.members, member.id, name, peer_urls)
}

/// Prints the environment variables with which the new member with this ID and name starts.
fn print_variables(
    out: &Printer,
    members: &[Member],
    id: u64,
    name: &str,
    peer_urls: &str,
) -> Outcome {
    let all = members.iter().flat_map(|one| {
        let name = if one.id == id { name } else { &one.name };
        one.peer_ur_ls.iter().map(move |url| format!("{name}={url}"))
    });
    let all = all.collect::<Vec<_>>().join(",");
    out.line(format_args!("\nETCD_NAME={}", go::quoted(name)))?;
    out.line(format_args!("ETCD_INITIAL_CLUSTER={}", go::quoted(&all)))?;
    let urls = go::quoted(peer_urls);
    out.line(format_args!("ETCD_INITIAL_ADVERTISE_PEER_URLS={urls}"))?;
    out.line("ETCD_INITIAL_CLUSTER_STATE=\"existing\"")
}

fn id(words: &[String]) -> Result<u64, Failure> {
    let [id] = exactly(words, "member ID is not provided")?;
    let id = go::parse_unsigned(id, 16);
    id.map_err(|why| Failure::bad_args(format!("bad member ID arg ({why}), expecting ID in Hex")))
}

fn urls(given: &str) -> Result<Vec<String>, Failure> {
    if given.is_empty() {
        return Err(Failure::bad_args("member peer urls not provided"));
    }
    Ok(given.split(',').map(str::to_owned).collect())
}

/// Makes a change to member `id`. `done` describes it, such as "removed from".
async fn change(context: &Context, request: &impl Call, id: u64, done: &str) -> Outcome {
    let out = &context.out;
    let response = context.client()?.call(request).await?;
    let cluster = response.header().cluster_id;
    match out.format() {
        Format::Simple => out.line(format_args!("Member {id:16x} {done} cluster {cluster:16x}")),
        _ => message(out, &response),
    }
}

/// Prints a response that lists members. With `--hex`, JSON IDs are hexadecimal.
fn message<A: Response>(out: &Printer, response: &A) -> Outcome {
    if !(out.is_hex() && out.format() == Format::Json) {
        return out.message(response);
    }
    let mut fields = value(response);
    let hex = |object: &mut Value, names: &[&str]| {
        for name in names {
            if let Some(id) = object.get_mut(*name) {
                *id = format!("{:x}", id.as_u64().unwrap_or_default()).into();
            }
        }
    };
    if let Some(header) = fields.get_mut("header") {
        hex(header, &["cluster_id", "member_id"]);
    }
    if let Some(member) = fields.get_mut("member") {
        hex(member, &["ID"]);
    }
    if let Some(Value::Array(members)) = fields.get_mut("members") {
        members.iter_mut().for_each(|member| hex(member, &["ID"]));
    }
    out.json(&fields)
}

fn row(member: &Member) -> Vec<String> {
    let status = if member.name.is_empty() { "unstarted" } else { "started" };
    vec![
        format!("{:x}", member.id),
        status.into(),
        member.name.clone(),
        member.peer_ur_ls.join(","),
        member.client_ur_ls.join(","),
        member.is_learner.to_string(),
    ]
}

fn fields(out: &Printer, member: &Member) -> Outcome {
    out.id("ID", member.id)?;
    out.field("Name", go::quoted(&member.name))?;
    for url in &member.peer_ur_ls {
        out.field("PeerURL", go::quoted(url))?;
    }
    for url in &member.client_ur_ls {
        out.field("ClientURL", go::quoted(url))?;
    }
    out.line(format_args!("\"IsLearner\" : {}\n", member.is_learner))
}
