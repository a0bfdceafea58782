//! gRPC between gateways: [`serve`] takes connections, [`dial`] opens them, [`caller`] says who is calling, and [`peer`]
//! where a gateway is reached.

pub mod caller;
pub mod dial;
pub mod peer;
pub mod serve;
