//! `sim compare`: compares two reports. Differences are not an error.

use std::path::Path;

use knhk_mesh_sim::report::{self, Report};

use super::args::Compare;
use super::{files, json, usage_failure};
use crate::failure::{Failure, Local};
use crate::flags::Output;
use crate::output::stdout::print_line;

pub(super) fn run(args: &Compare, output: Output) -> Result<(), Failure> {
    let comparison = report::compare(&read(&args.a)?, &read(&args.b)?);
    match output {
        Output::Json => print_line(&json(&comparison)?),
        Output::Text => {
            let names = [&args.a, &args.b].map(|path| path.display().to_string());
            print_line(&comparison.table([&names[0], &names[1]]).trim_end())
        }
    }
}

fn read(path: &Path) -> Result<Report, Failure> {
    let help = "make a report with `knhk-mesh sim -o json > FILE`";
    let text = files::read(path, help)?;
    serde_json::from_str(&text).map_err(|e| {
        let message = format!("{} is not a report: {e}", path.display());
        usage_failure(Local::Report, &message, help)
    })
}
