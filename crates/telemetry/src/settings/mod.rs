//! The OTLP export settings. A key that is set in the node's configuration takes precedence over
//! the `OTEL_*` variables, which may be meant for other programs (ADR 0080).

mod target;
mod variables;

use std::time::Duration;

use knhk_mesh::config_file::sections::Observability;
use knhk_mesh::config_file::{NodeConfig, Origin};

pub(crate) use target::{Protocol, Target};
use variables::{BOOLEAN, Variables, boolean, milliseconds, pairs};

/// The largest queue or batch size that a variable may set.
const MAX_QUEUE_CAPACITY: usize = 1 << 20;

/// The settings of the export over OTLP.
pub struct Otlp {
    /// For metrics, spans and events, in this order; likewise `batches`.
    pub(crate) targets: [Option<Target>; 3],
    pub(crate) batches: [Batching; 3],
    pub(crate) sampler: Sampler,
    /// Attributes of the resource. A later one replaces an earlier one of the same name.
    pub(crate) resource: Vec<(String, String)>,
    warnings: Vec<(String, String)>,
}

/// How a signal is batched into requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Batching {
    pub(crate) interval: Duration,
    /// The maximum items per request. Encoding them blocks a thread that the nodes share.
    pub(crate) size: usize,
    /// The maximum of queued items. Further ones are dropped and counted.
    pub(crate) queue_capacity: usize,
}

pub(crate) const DEFAULT_BATCHING: Batching =
    Batching { interval: Duration::from_secs(1), size: 512, queue_capacity: 8_192 };

/// Which spans are recorded.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Sampler {
    /// The fraction of traces that are sampled.
    pub(crate) rate: f64,
    /// Parent-based sampling: a span with a parent inherits its decision.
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
        let is_set = |key: &str| {
            let origin = config.origin(&format!("observability.{key}"));
            !matches!(origin, Origin::Default)
        };
        Otlp::combine(&config.observability, is_set, Variables::new(environment))
    }

    pub(crate) fn from_config(keys: &Observability) -> Self {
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

    /// `is_set` tells whether a key was set explicitly.
    fn combine(
        keys: &Observability,
        is_set: impl Fn(&str) -> bool,
        mut variables: Variables,
    ) -> Self {
        if variables.get("OTEL_SDK_DISABLED", BOOLEAN, boolean) == Some(true) {
            variables = Variables::new([]);
            if keys.collectors().next().is_some() {
                variables.warn("OTEL_SDK_DISABLED", "nothing is sent to the collector");
            }
            let batches = [DEFAULT_BATCHING; 3];
            let targets = Default::default();
            let resource = Default::default();
            return Otlp {
                targets,
                batches,
                sampler: Sampler::OFF,
                resource,
                warnings: variables.warnings,
            };
        }
        let targets =
            ["METRICS", "TRACES", "LOGS"].map(|signal| Target::read(&mut variables, signal, keys));
        let from_env = read_interval(&mut variables, "OTEL_METRIC_EXPORT_INTERVAL");
        let interval = match from_env {
            Some(interval) if !is_set("metrics_interval_sec") => interval,
            _ => Duration::from_secs(keys.metrics_interval_sec),
        };
        let batches = [
            Batching { interval, ..DEFAULT_BATCHING },
            batches(&mut variables, "BSP"),
            batches(&mut variables, "BLRP"),
        ];
        let sampler = match sampler(&mut variables) {
            Some(sampler) if !is_set("trace_sample_rate") => sampler,
            _ => Sampler { rate: keys.trace_sample_rate, follows_parent: true },
        };
        let resource = variables.get("OTEL_RESOURCE_ATTRIBUTES", "name=value,name=value", pairs);
        let mut resource = resource.unwrap_or_default();
        resource
            .extend(variables.text("OTEL_SERVICE_NAME").map(|name| ("service.name".into(), name)));
        if targets.iter().any(Option::is_some) {
            variables.warn_of_unread();
        }
        Otlp { targets, batches, sampler, resource, warnings: variables.warnings }
    }
}

fn read_interval(variables: &mut Variables, name: &str) -> Option<Duration> {
    let expected = "a whole number of milliseconds above 0";
    variables.get(name, expected, |text| milliseconds(text).filter(|time| !time.is_zero()))
}

fn batches(variables: &mut Variables, processor: &str) -> Batching {
    let mut count = |name: &str| {
        let parse =
            |text: &str| text.parse().ok().filter(|count| (1..=MAX_QUEUE_CAPACITY).contains(count));
        variables.get(&format!("OTEL_{processor}_{name}"), "a number from 1 to 1048576", parse)
    };
    let size = count("MAX_EXPORT_BATCH_SIZE").unwrap_or(DEFAULT_BATCHING.size);
    let queue_capacity = count("MAX_QUEUE_SIZE").unwrap_or(DEFAULT_BATCHING.queue_capacity);
    let interval = read_interval(variables, &format!("OTEL_{processor}_SCHEDULE_DELAY"));
    Batching { interval: interval.unwrap_or(DEFAULT_BATCHING.interval), size, queue_capacity }
}

fn sampler(variables: &mut Variables) -> Option<Sampler> {
    let expected = "always_on, always_off or traceidratio, each also after parentbased_";
    let (rate, follows_parent) = variables.get("OTEL_TRACES_SAMPLER", expected, |text| {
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
    let share = |text: &str| text.parse().ok().filter(|rate| (0.0..=1.0).contains(rate));
    let rate =
        rate.or_else(|| variables.get("OTEL_TRACES_SAMPLER_ARG", "a number from 0 to 1", share));
    Some(Sampler { rate: rate.unwrap_or(1.0), follows_parent })
}
