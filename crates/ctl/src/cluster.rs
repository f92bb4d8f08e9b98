//! Cluster-wide commands: `alarm`, `downgrade` and `move-leader`.

use clap::{Args, Subcommand};
use cored_proto::etcdserverpb::alarm_request::AlarmAction;
use cored_proto::etcdserverpb::downgrade_request::DowngradeAction;
use cored_proto::etcdserverpb::{AlarmRequest, DowngradeRequest, MoveLeaderRequest, StatusRequest};

use crate::args::NoArguments;
use crate::client::Response as _;
use crate::failure::Failure;
use crate::flags::Context;
use crate::go;
use crate::kv::exactly;
use crate::print::{Format, Outcome};

/// Manages alarms.
#[derive(Subcommand, Debug)]
pub enum Alarm {
    /// Lists all alarms.
    List(NoArguments),
    /// Clears all alarms.
    Disarm(NoArguments),
}

impl Alarm {
    pub async fn run(self, context: Context) -> Outcome {
        let (name, action, NoArguments { words }) = match &self {
            Alarm::List(arguments) => ("list", AlarmAction::Get, arguments),
            Alarm::Disarm(arguments) => ("disarm", AlarmAction::Deactivate, arguments),
        };
        let [] = exactly(words, &format!("alarm {name} command accepts no arguments"))?;
        let client = context.client()?;
        let out = &context.out;
        let request =
            |action: AlarmAction| AlarmRequest { action: action.into(), ..<_>::default() };
        let mut response = client.call(&request(AlarmAction::Get)).await?;
        if action == AlarmAction::Deactivate {
            // Like etcd's client, clear each alarm separately. The combined response has no header.
            response.header = None;
            for armed in std::mem::take(&mut response.alarms) {
                let request = AlarmRequest {
                    action: action.into(),
                    member_id: armed.member_id,
                    alarm: armed.alarm,
                };
                response.alarms.extend(client.call(&request).await?.alarms);
            }
        }
        match out.format() {
            Format::Simple => response.alarms.iter().try_for_each(|member| {
                let id = member.member_id;
                let alarm = member.alarm().as_str_name();
                out.line(format_args!("memberID:{id} alarm:{alarm}"))
            }),
            Format::Fields => {
                out.header(response.header())?;
                response.alarms.iter().try_for_each(|member| {
                    out.id("MemberID", member.member_id)?;
                    let alarm = member.alarm().as_str_name();
                    out.line(format_args!("\"AlarmType\" : {alarm}\n"))
                })
            }
            _ => out.message(&response),
        }
    }
}

/// Manages downgrades to an older version.
#[derive(Subcommand, Debug)]
pub enum Downgrade {
    /// Checks whether the cluster can be downgraded to a version.
    Validate {
        /// The target version.
        #[arg(value_name = "VERSION")]
        words: Vec<String>,
    },
    /// Starts a downgrade, allowing members that run the target version.
    Enable {
        /// The target version.
        #[arg(value_name = "VERSION")]
        words: Vec<String>,
    },
    /// Cancels the downgrade.
    Cancel,
}

impl Downgrade {
    pub async fn run(self, context: Context) -> Outcome {
        let version = |words: Vec<String>| match &words[..] {
            [] => Err(Failure::bad_args("TARGET_VERSION not provided")),
            [version] if version.is_empty() => {
                Err(Failure::bad_args("target version not provided"))
            }
            [version] => Ok(version.clone()),
            _ => Err(Failure::bad_args("too many arguments")),
        };
        let (name, action, version) = match self {
            Downgrade::Validate { words } => {
                ("validate", DowngradeAction::Validate, version(words)?)
            }
            Downgrade::Enable { words } => ("enable", DowngradeAction::Enable, version(words)?),
            Downgrade::Cancel => ("cancel", DowngradeAction::Cancel, String::new()),
        };
        let request = DowngradeRequest { action: action.into(), version };
        let response = context.client()?.call(&request).await?;
        let text = format!("Downgrade {name} success, cluster version {}", response.version);
        context.out.lines_or_message([text], &response)
    }
}

/// Transfers leadership to another member. The current leader must be among --endpoints.
#[derive(Args, Debug)]
pub struct MoveLeader {
    /// ID of the new leader, in hexadecimal.
    #[arg(value_name = "ID")]
    words: Vec<String>,
}

impl MoveLeader {
    pub async fn run(self, context: Context) -> Outcome {
        let [target] = exactly(&self.words, "move-leader command needs 1 argument")?;
        let target_id: u64 = go::parse_unsigned(target, 16).map_err(Failure::bad_args)?;
        let all = context.client()?;
        let endpoints = &all.settings().endpoints;
        for endpoint in endpoints {
            let client = all.only(endpoint);
            let status = client.call(&StatusRequest {}).await?;
            if status.header.unwrap_or_default().member_id != status.leader {
                continue;
            }
            let response = client.call(&MoveLeaderRequest { target_id }).await?;
            let text = format!("Leadership transferred from {:x} to {target_id:x}", status.leader);
            return context.out.lines_or_message([text], &response);
        }
        let endpoints = endpoints.join(" ");
        Err(Failure::bad_args(format!("no leader endpoint given at [{endpoints}]")))
    }
}
