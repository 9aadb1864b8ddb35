//! What is exported, where to and how. A key of the node that is set counts before the `OTEL_*`
//! variables, which may be meant for other programs (ADR 0080).

mod target;
#[cfg(test)]
mod tests;
mod variables;

use std::time::Duration;

use knhk_mesh::config_file::sections::Observability;
use knhk_mesh::config_file::{NodeConfig, Origin};

pub(crate) use target::{Protocol, Target};
use variables::{BOOLEAN, Variables, boolean, milliseconds, pairs};

/// The most spans or events that a variable can let wait.
const MOST_WAITING: usize = 1 << 20;

/// The settings of the export over OTLP.
pub struct Otlp {
    /// These are for metrics, spans and events, in this order.
    pub(crate) targets: [Option<Target>; 3],
    pub(crate) batches: [Batches; 3],
    pub(crate) sampler: Sampler,
    /// Attributes of the resource. A later one replaces an earlier one of the same name.
    pub(crate) resource: Vec<(String, String)>,
    warnings: Vec<(String, String)>,
}

/// How a signal is collected into requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Batches {
    pub(crate) every: Duration,
    /// The most items of a request. Encoding them occupies a thread that the nodes share.
    pub(crate) size: usize,
    /// The most items that wait.
    pub(crate) waiting: usize,
}

const USUAL_BATCHES: Batches = Batches { every: Duration::from_secs(1), size: 512, waiting: 8_192 };

/// Which spans are recorded.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Sampler {
    /// The share of the traces.
    pub(crate) rate: f64,
    /// Whether a span with a parent is recorded exactly if that is.
    pub(crate) follows_parent: bool,
}

impl Sampler {
    pub(crate) const OFF: Sampler = Sampler { rate: 0.0, follows_parent: false };
}

impl Otlp {
    /// Reads the configuration, and the `OTEL_*` variables in `environment`, which is usually
    /// `std::env::vars()`.
    pub fn read(
        config: &NodeConfig,
        environment: impl IntoIterator<Item = (String, String)>,
    ) -> Self {
        let is_chosen = |key: &str| {
            let origin = config.origin(&format!("observability.{key}"));
            !matches!(origin, Origin::Default)
        };
        Otlp::combine(&config.observability, is_chosen, Variables::new(environment))
    }

    pub(crate) fn of_keys(keys: &Observability) -> Self {
        Otlp::combine(keys, |_| true, Variables::new([]))
    }

    /// Whether any signal has a collector.
    #[must_use]
    pub fn exports(&self) -> bool {
        self.targets.iter().any(Option::is_some)
    }

    /// The variables that are wrong or have no effect, each with the reason.
    #[must_use]
    pub fn warnings(&self) -> &[(String, String)] {
        &self.warnings
    }

    /// `is_chosen` tells whether a key was set, and does not only have its default.
    fn combine(keys: &Observability, is_chosen: impl Fn(&str) -> bool, mut all: Variables) -> Self {
        if all.get("OTEL_SDK_DISABLED", BOOLEAN, boolean) == Some(true) {
            all = Variables::new([]);
            if keys.collectors().next().is_some() {
                all.warn("OTEL_SDK_DISABLED", "nothing is sent to the collector");
            }
            let batches = [USUAL_BATCHES; 3];
            let (targets, resource) = Default::default();
            return Otlp {
                targets,
                batches,
                sampler: Sampler::OFF,
                resource,
                warnings: all.warnings,
            };
        }
        let targets = ["METRICS", "TRACES", "LOGS"].map(|it| Target::read(&mut all, it, keys));
        let interval = pause(&mut all, "OTEL_METRIC_EXPORT_INTERVAL");
        let interval = interval.filter(|_| !is_chosen("metrics_interval_sec"));
        let every = interval.unwrap_or(Duration::from_secs(keys.metrics_interval_sec));
        let batches = [
            Batches { every, ..USUAL_BATCHES },
            batches(&mut all, "BSP"),
            batches(&mut all, "BLRP"),
        ];
        let sampler = sampler(&mut all).filter(|_| !is_chosen("trace_sample_rate"));
        let sampler =
            sampler.unwrap_or(Sampler { rate: keys.trace_sample_rate, follows_parent: true });
        let resource = all.get("OTEL_RESOURCE_ATTRIBUTES", "name=value,name=value", pairs);
        let mut resource = resource.unwrap_or_default();
        resource.extend(all.text("OTEL_SERVICE_NAME").map(|name| ("service.name".into(), name)));
        if targets.iter().any(Option::is_some) {
            all.warn_of_unread();
        }
        Otlp { targets, batches, sampler, resource, warnings: all.warnings }
    }
}

fn pause(all: &mut Variables, name: &str) -> Option<Duration> {
    let expected = "a whole number of milliseconds above 0";
    all.get(name, expected, |text| milliseconds(text).filter(|time| !time.is_zero()))
}

fn batches(all: &mut Variables, processor: &str) -> Batches {
    let mut count = |name: &str| {
        let parse = |text: &str| text.parse().ok().filter(|it| (1..=MOST_WAITING).contains(it));
        all.get(&format!("OTEL_{processor}_{name}"), "a number from 1 to 1048576", parse)
    };
    let size = count("MAX_EXPORT_BATCH_SIZE").unwrap_or(USUAL_BATCHES.size);
    let waiting = count("MAX_QUEUE_SIZE").unwrap_or(USUAL_BATCHES.waiting);
    let every = pause(all, &format!("OTEL_{processor}_SCHEDULE_DELAY"));
    Batches { every: every.unwrap_or(USUAL_BATCHES.every), size, waiting }
}

fn sampler(all: &mut Variables) -> Option<Sampler> {
    let expected = "always_on, always_off or traceidratio, each also after parentbased_";
    let (rate, follows_parent) = all.get("OTEL_TRACES_SAMPLER", expected, |text| {
        let text = text.to_ascii_lowercase();
        let root = text.strip_prefix("parentbased_");
        let rate = match root.unwrap_or(&text) {
            "always_on" => Some(1.0),
            "always_off" => Some(0.0),
            "traceidratio" => None,
            _ => return None,
        };
        Some((rate, root.is_some()))
    })?;
    let share = |text: &str| text.parse().ok().filter(|it| (0.0..=1.0).contains(it));
    let rate = rate.or_else(|| all.get("OTEL_TRACES_SAMPLER_ARG", "a number from 0 to 1", share));
    Some(Sampler { rate: rate.unwrap_or(1.0), follows_parent })
}
