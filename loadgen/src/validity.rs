//! Decides whether a run has measured what its load is named after. A run can have no error, and
//! still consist of requests that did nothing.

use crate::record::KindRecord;
use crate::run::{Job, Measurements};
use crate::workload::Kind;

/// The reasons why the figures of this run are invalid, as sentences for the user.
pub fn defects(job: &Job, measured: &Measurements) -> Vec<String> {
    let record = &measured.record;
    if job.requests(record).ok == 0 {
        return vec!["no request succeeded in the measured time".to_owned()];
    }
    if job.headline(record).ok == 0 {
        return vec!["no event arrived in the measured time".to_owned()];
    }
    if job.cluster.is_some() {
        return Vec::new();
    }
    let kinds = job.plan.settings.mix.kinds().zip(&record.kinds);
    kinds.filter_map(|(kind, record)| defect(job, kind, record)).collect()
}

fn defect(job: &Job, kind: Kind, record: &KindRecord) -> Option<String> {
    let plan = &job.plan;
    let mix = &plan.settings.mix;
    let name = kind.name();
    let ok = record.ok;
    match kind {
        // In a load that both creates and deletes random keys, an absent key is an ordinary result.
        Kind::Range | Kind::Delete
            if plan.needs_fill || !(mix.creates_keys() && mix.has(Kind::Delete)) =>
        {
            let mut missed = record.missed;
            // `--cheap` decodes no responses, but each key can be deleted only once.
            if kind == Kind::Delete && !mix.creates_keys() {
                missed = missed.max(ok.saturating_sub(plan.settings.picker.count()));
            }
            (2 * missed > ok).then(|| {
                format!(
                    "{missed} of {ok} {name} requests found no key: fill more keys first, and \
                     pass --keep to both loads"
                )
            })
        }
        Kind::LeaseKeepalive if 2 * record.rejected > ok => Some(format!(
            "{} of {ok} renewals were for expired leases: raise --lease-ttl",
            record.rejected
        )),
        // Contention makes most compares fail, which is what such a load measures.
        Kind::TxnCas if ok > 0 && record.rejected == ok => {
            Some(format!("all {ok} compares failed, so no {name} request wrote a key"))
        }
        _ => None,
    }
}
