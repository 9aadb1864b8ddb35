//! `/v1/faults`: fault injection. The handlers forward each request to the task of `knhk-mesh dev`
//! that injects faults.

use knhk_mesh::Stopped;
use tokio::sync::oneshot;

use crate::error::{Code, Error};
use crate::operation::{JsonBody, Needs, operation};
use crate::state::Served;
use crate::types::faults::{Asked, InForce, Order};

operation! {
    /// Returns the faults in `dev`.
    GetFaults {
        route: get("/v1/faults").without_node(),
        answer: InForce,
        errors: [NoChaos],
        needs: Needs::Look,
        handler: get_faults,
    }
}

async fn get_faults(_: GetFaults, served: Served) -> Result<InForce, Error> {
    forward(&served, Order::Show).await
}

operation! {
    /// Makes a fault between the nodes of `dev`.
    MakeFault {
        route: post("/v1/faults").without_node().selects_nodes(),
        body: { order: Order },
        answer: InForce,
        errors: [NoChaos, NeedsQuic, Ambiguous],
        needs: Needs::Node,
        handler: make_fault,
    }
}

impl JsonBody for Order {}

async fn make_fault(MakeFault { order }: MakeFault, served: Served) -> Result<InForce, Error> {
    forward(&served, order).await
}

operation! {
    /// Ends all faults in `dev`, and restarts the killed nodes.
    Heal {
        route: delete("/v1/faults").without_node(),
        answer: InForce,
        errors: [NoChaos, NeedsQuic, Start],
        needs: Needs::Node,
        handler: heal,
    }
}

async fn heal(_: Heal, served: Served) -> Result<InForce, Error> {
    forward(&served, Order::Heal).await
}

pub(super) async fn forward(served: &Served, order: Order) -> Result<InForce, Error> {
    let Some(task) = &served.faults else {
        let message = "only a `knhk-mesh dev` without --updates can make faults";
        return Err(Error::with_code(Code::NoChaos, message, "start `knhk-mesh dev`"));
    };
    let (reply, answer) = oneshot::channel();
    task.send(Asked { order, reply }).await.map_err(|_| Stopped)?;
    answer.await.map_err(|_| Stopped)?
}
