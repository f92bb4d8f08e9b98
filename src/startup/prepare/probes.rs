//! The monitoring endpoints of a member that does not serve yet.

use cored_api::http::endpoints::{JSON, TEXT};
use cored_conditions::{Kind, of_member};
use cored_config::{Config, Url};
use cored_frontend::{Page, StartupServer};
use cored_metrics::{Facts, Process};
use cored_store::standby::State;

use crate::failure::{Failure, system};
use crate::monitoring::conditions;
use crate::monitoring::conditions::startup::{is_seeding, set_startup_step};
use crate::shared::access;
use crate::startup::listen;
use crate::tls;

/// Opens the client listeners, on which only probes get a response until the member has started.
pub(super) fn serve(config: &Config) -> Result<StartupServer, Failure> {
    cored_conditions::of_member().set_member(&config.name);
    let peer_urls = config.advertise_peer_urls.iter().map(Url::to_string).collect();
    cored_conditions::of_member().set_peer_urls(peer_urls);
    set_startup_step("opening its data directory, or waiting for its cluster");
    StartupServer::start(
        listen::listeners(config)?,
        tls::for_probes(config)?,
        access::of(config),
        page,
    )
    .map_err(system("start the thread that responds to probes"))
}

fn page(path: &str) -> Page {
    // No other thread may be doing this yet.
    of_member().tick();
    let cause = of_member().get(Kind::Starting).map(|it| it.cause).unwrap_or_default();
    let (status, content_type, body) = match path.split('/').nth(1) {
        _ if path == cored_conditions::PATH => (200, JSON, of_member().to_json().to_string()),
        Some("metrics") => (200, TEXT, metrics()),
        // A restart would not help.
        Some("livez") => (200, TEXT, "ok\n".to_owned()),
        Some("readyz") => (503, TEXT, format!("[-]started failed: {cause}\n\n")),
        _ => {
            (503, TEXT, format!("{}\n", serde_json::json!({ "health": "false", "reason": cause })))
        }
    };
    Page { status, content_type, body: body.into() }
}

fn metrics() -> String {
    cored_metrics::startup_page(&Facts {
        conditions: conditions::states(),
        standby_state: is_seeding().then_some((State::Seeding, 0)),
        process: Process::read(),
        ..Facts::default()
    })
}
