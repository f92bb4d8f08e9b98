//! Observes a running member, and reports in conditions, metrics and the log.

pub(crate) mod available_cpu;
pub(crate) mod conditions;
pub(crate) mod corruption_check;
pub(crate) mod event_log;
pub(crate) mod load;
pub(crate) mod metrics_sampler;
pub(crate) mod pages;
