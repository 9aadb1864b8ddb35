//! Generates a function for each signal of the registry, and an enum for each closed attribute. So
//! a wrong name does not compile, and a signal that nobody emits is dead code.
#![allow(clippy::print_stdout, reason = "cargo reads the output")]

use std::error::Error;
use std::path::Path;
use std::{env, fs};

use serde_json::Value;

const REGISTRY: &str = "registry/mesh-networking-schema.yaml";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={REGISTRY}");
    let registry: Value = serde_saphyr::from_str(&fs::read_to_string(REGISTRY)?)?;
    let groups = |kind: &'static str| list(&registry["groups"]).filter(move |g| g["type"] == kind);
    let all = Vec::from_iter(groups("attribute_group").flat_map(|g| list(&g["attributes"])));
    let mut code: String =
        all.iter().filter(|a| a["type"].is_object()).map(|a| closed(a)).collect();
    let metrics: String = groups("metric").map(description).collect();
    code += &format!("pub(crate) static METRICS: &[Metric] = &[\n{metrics}];\n");
    for kind in ["entity", "metric", "span", "event"] {
        code += &format!("pub(crate) mod {kind} {{\nuse super::*;\n");
        for (index, group) in groups(kind).enumerate() {
            let find = |used: &Value| {
                let found = all.iter().find(|attribute| attribute["id"] == used["ref"]);
                found.copied().ok_or_else(|| format!("{} is not defined", used["ref"]))
            };
            let attributes: Result<Vec<_>, _> = list(&group["attributes"]).map(find).collect();
            code += &function(index, group, &attributes?);
        }
        code += "}\n";
    }
    Ok(fs::write(Path::new(&env::var("OUT_DIR")?).join("registry.rs"), code)?)
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn snake(name: &str) -> String {
    name.trim_start_matches("mesh.").replace('.', "_")
}

fn camel(name: &Value) -> String {
    let word = |word: &str| word[..1].to_uppercase() + &word[1..].to_lowercase();
    snake(text(name)).split('_').map(word).collect()
}

/// The enum of an attribute with members.
fn closed(attribute: &Value) -> String {
    let name = camel(&attribute["id"]);
    let members = || list(&attribute["type"]["members"]);
    let variants = Vec::from_iter(members().map(|member| camel(&member["id"])));
    let values = Vec::from_iter(members().map(|member| text(&member["value"])));
    format!(
        "#[derive(Clone, Copy)]
        pub(crate) enum {name} {{ {} }}
        impl {name} {{
            #[allow(dead_code)]
            pub(crate) const ALL: [Self; {}] = [Self::{}];
            const fn name(self) -> &'static str {{ {values:?}[self as usize] }}
        }}\n",
        variants.join(", "),
        variants.len(),
        variants.join(", Self::"),
    )
}

fn description(metric: &Value) -> String {
    let [name, brief, unit] = ["metric_name", "brief", "unit"].map(|field| &metric[field]);
    let notes = &metric["annotations"];
    let instrument = camel(&metric["instrument"]);
    let labels = Vec::from_iter(list(&metric["attributes"]).map(|used| text(&used["ref"])));
    let bounds = Vec::from_iter(list(&notes["histogram"]["bounds"]).filter_map(Value::as_f64));
    let default = if instrument == "Gauge" { "max" } else { "sum" };
    let combine = match notes["combine"].as_str().unwrap_or(default) {
        "sum" => "std::ops::Add::add".into(),
        other => format!("f64::{other}"),
    };
    format!(
        "Metric {{ name: {name}, brief: {brief}, unit: {unit}, labels: &{labels:?},
        instrument: Instrument::{instrument}, bounds: &{bounds:?}, combine: {combine} }},\n"
    )
}

/// The function that makes a signal from the values of its attributes.
fn function(index: usize, group: &Value, attributes: &[&Value]) -> String {
    let (kind, name) = text(&group["id"]).split_once('.').unwrap_or_default();
    let mut parameters = String::new();
    let mut pairs = String::new();
    let mut labels = Vec::new();
    for attribute in attributes {
        let id = snake(text(&attribute["id"]));
        let (of, variant, value) = match text(&attribute["type"]) {
            "int" => ("i64".into(), "Int", id.clone()),
            "double" => ("f64".into(), "Double", id.clone()),
            "string" => ("&str".into(), "Text", format!("{id}.to_owned().into()")),
            _ => (camel(&attribute["id"]), "Text", format!("{id}.name().into()")),
        };
        parameters += &format!("{id}: {of}, ");
        pairs += &format!("({}, Value::{variant}({value})), ", attribute["id"]);
        labels.push(value);
    }
    labels.resize(labels.len().max(2), "\"\".into()".into());
    let fields = format!("name: {name:?}, attributes: vec![{pairs}]");
    let (result, body) = match kind {
        "metric" => ("Series", format!("metric: {index}, labels: [{}]", labels.join(", "))),
        "span" => ("Span", format!("{fields}, kind: SpanKind::{}", camel(&group["span_kind"]))),
        "event" => {
            let severity = camel(&group["annotations"]["severity"]);
            (
                "Event",
                format!("{fields}, brief: {}, severity: Severity::{severity}", group["brief"]),
            )
        }
        _ => ("Entity", format!("attributes: vec![{pairs}]")),
    };
    format!("pub(crate) fn {}({parameters}) -> {result} {{ {result} {{ {body} }} }}\n", snake(name))
}
