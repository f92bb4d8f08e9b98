//! Checks that the keys of a load exist before it starts. A server finds nothing much faster than
//! it reads or deletes a key, so the figures of such a load would flatter it.

use cored_client::{Client, Error};
use cored_proto::etcdserverpb::RangeRequest;

use crate::workload::Settings;

/// The keys are probed instead of counted, because their range may also have keys of other sizes.
const PROBES_MAX: u64 = 32;

/// Whether at least half of the keys exist, judged by probes that are spread evenly over them.
pub async fn are_present(client: &Client, settings: &Settings) -> Result<bool, Error> {
    let keys = settings.picker.initial_keys();
    let count = keys.end - keys.start;
    let probes = count.min(PROBES_MAX);
    let mut found = 0;
    for probe in 0..probes {
        let request = RangeRequest {
            key: settings.names.name(keys.start + probe * count / probes).into(),
            count_only: true,
            serializable: settings.serializable,
            ..RangeRequest::default()
        };
        found += u64::from(client.call(&request).await?.count > 0);
        if 2 * found >= probes {
            return Ok(true);
        }
    }
    Ok(false)
}
