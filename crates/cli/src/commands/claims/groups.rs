//! `leaders` without an action: the groups of voters, and their zones.

use knhk_mesh_gateway::Status;
use knhk_mesh_gateway::claims::Group;
use knhk_mesh_gateway::operations::{GetStatus, ListLeaders};
use serde_json::{Value, json};

use crate::commands::without_controls;
use crate::control::link::Link;
use crate::failure::Failure;
use crate::output::stdout;
use crate::output::table::{Column, in_columns};
use crate::output::terminal::escaped_json;

pub(super) async fn list(link: &Link, json: bool) -> Result<(), Failure> {
    // The zones come with the status.
    let (groups, status) = tokio::join!(link.json(ListLeaders::new()), link.json(GetStatus::new()));
    let (groups, status) = (groups?, status?);
    if !json {
        let groups: Vec<Group> = without_controls(&groups)?;
        let status: Status = without_controls(&status)?;
        return stdout::print(&text(&groups, Some(&status)));
    }

    let status = status.parse()?;
    let mut objects = Vec::new();
    for group in groups.parse()? {
        let mut zones = status.zones.clone();
        zones.retain(|name, _| group.voters.contains(name));

        let mut object = json!(group);
        object["zones"] = json!(zones);
        object["zone_warning"] = json!(zone_warning(&group, &status));
        objects.push(object);
    }
    stdout::print_line(&escaped_json(&Value::Array(objects).to_string()))
}

fn zone_warning<'a>(group: &Group, status: &'a Status) -> Option<&'a str> {
    let warning = status.zone_warnings.iter().find(|warning| warning.region == group.region)?;
    Some(&warning.message)
}

/// The text for people. With a `status`, it has the zones too.
pub(super) fn text(groups: &[Group], status: Option<&Status>) -> String {
    if groups.is_empty() {
        return "no voters are known; `knhk-mesh leaders init` starts the first group\n".into();
    }
    groups.iter().map(|one| group(one, status)).collect()
}

fn group(group: &Group, status: Option<&Status>) -> String {
    let Group { epoch, term, voters, .. } = group;
    let scope = group.region.as_ref().map_or("the mesh".into(), |name| format!("region {name}"));
    let mut text = format!("{scope} (epoch {epoch}, term {term})\n");
    let mut rows = Vec::new();
    for voter in voters {
        let role = match &group.leader {
            Some(leader) if leader == voter => "leader",
            _ if group.silent.contains(voter) => "voter, offline",
            _ => "voter",
        };
        let zone = status.and_then(|status| status.zones.get(voter));
        let zone = zone.map(|zone| format!("zone {zone}")).unwrap_or_default();
        rows.push([format!("  {voter}"), role.into(), zone]);
    }
    text += &in_columns([Column::LEFT.at_least(17).tight(), Column::LEFT, Column::LEFT], &rows);

    if group.leader.is_none() {
        text += &format!(
            "  Claims of {scope} are stopped until this node reaches {} of these voters.\n  \
             `knhk-mesh status` tells why. If they are gone for good, see `knhk-mesh leaders \
             recover`.\n",
            voters.len() / 2 + 1
        );
    } else if let [only] = &voters[..] {
        text += &format!("  Claims of {scope} stop while {only} is offline.\n");
    }
    if let Some(warning) = status.and_then(|status| zone_warning(group, status)) {
        text += &format!("  WARNING: {warning}\n");
    }
    text
}
