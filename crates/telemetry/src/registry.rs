//! The signals of deploy/registry/mesh-networking-schema.yaml. build.rs generates the modules
//! `metric`, `span`, `event` and `entity`, in which each signal is a function of its attributes.

use std::borrow::Cow;

use opentelemetry_proto::tonic::logs::v1::SeverityNumber as Severity;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;

include!(concat!(env!("OUT_DIR"), "/registry.rs"));

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Instrument {
    Counter,
    Updowncounter,
    Gauge,
    Histogram,
}

pub(crate) struct Metric {
    pub(crate) name: &'static str,
    pub(crate) brief: &'static str,
    pub(crate) unit: &'static str,
    pub(crate) instrument: Instrument,
    pub(crate) labels: &'static [&'static str],
    /// The upper bounds of the buckets of a histogram.
    pub(crate) bounds: &'static [f64],
    /// Merges two values of a series, such as those of two nodes.
    pub(crate) combine: fn(f64, f64) -> f64,
}

/// A metric, and the values of its attributes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Series {
    metric: usize,
    labels: [Cow<'static, str>; 2],
}

impl Series {
    pub(crate) fn metric(&self) -> &'static Metric {
        &METRICS[self.metric]
    }

    pub(crate) fn labels(&self) -> impl Iterator<Item = (&'static str, &Cow<'static, str>)> {
        self.metric().labels.iter().copied().zip(&self.labels)
    }
}

/// The value of an attribute.
#[derive(Clone, PartialEq, Debug)]
pub enum Value {
    /// A string.
    Text(Cow<'static, str>),
    /// An integer.
    Int(i64),
    /// A floating-point number.
    Double(f64),
}

pub(crate) type Attributes = Vec<(&'static str, Value)>;

pub(crate) struct Entity {
    pub(crate) attributes: Attributes,
}

pub(crate) struct Span {
    pub(crate) name: &'static str,
    pub(crate) kind: SpanKind,
    pub(crate) attributes: Attributes,
}

/// An event of the registry.
#[derive(Clone, Debug)]
pub struct Event {
    /// Its name.
    pub name: &'static str,
    /// Its attributes.
    pub attributes: Attributes,
    pub(crate) brief: &'static str,
    pub(crate) severity: Severity,
}

impl Event {
    /// Whether its severity is warning or higher.
    #[must_use]
    pub fn is_warning(&self) -> bool {
        self.severity >= Severity::Warn
    }
}

impl From<knhk_mesh::identity::Scope> for Scope {
    fn from(scope: knhk_mesh::identity::Scope) -> Self {
        if scope == knhk_mesh::identity::Scope::Mesh { Scope::Mesh } else { Scope::Region }
    }
}
