//! The pools of TCP connections. A proxy chooses the instance when a connection opens, and sees only its first answer.

use super::mesh::ProxiedConnection;
use super::requests::{Reply, Route};
use super::{Call, Id, Run};
use crate::world::Pool;

pub(super) struct Connection {
    route: Route,
    /// The process of the instance that has accepted it. The connection ends with that process.
    process: Option<u32>,
    opened_at: f64,
    pub(super) proxied: Option<ProxiedConnection>,
}

impl Run<'_> {
    pub(super) fn pool_of(&self, call: Id<Call>) -> Option<Pool> {
        self.world.services[self.clients[self.calls[call].client].service].pool
    }

    /// Sends a query over the connection that has been idle for longest, among those to `region` if the call has one.
    /// Returns whether there was such a connection.
    pub(super) fn reuse_connection(&mut self, call: Id<Call>, region: Option<usize>) -> bool {
        let Some(pool) = self.pool_of(call) else { return false };
        while let Some(connection) = self.take_idle_connection(call, region) {
            let instance = connection.route.instance.map(|instance| &self.instances[instance]);
            let is_open = instance.is_some_and(|instance| instance.keeps_connection(connection.process));
            if is_open && self.now < connection.opened_at + pool.lifetime {
                self.send_query(call, connection);
                return true;
            }
        }
        false
    }

    fn take_idle_connection(&mut self, call: Id<Call>, region: Option<usize>) -> Option<Connection> {
        let idle = &mut self.clients[self.calls[call].client].idle_connections;
        idle.remove(idle.iter().position(|connection| region.is_none_or(|region| region == connection.route.region))?)
    }

    pub(super) fn use_new_connection(&mut self, call: Id<Call>, route: Route) {
        let process = route.instance.map(|instance| self.instances[instance].process);
        let proxied = if self.has_mesh() { self.proxy_opens_connection(call) } else { None };
        self.send_query(call, Connection { route, process, opened_at: self.now, proxied });
    }

    fn send_query(&mut self, call: Id<Call>, connection: Connection) {
        let route = connection.route;
        self.calls[call].connection = Some(Box::new(connection));
        self.send(call, route);
    }

    pub(super) fn end_query(&mut self, id: Id<Call>, reply: Reply) {
        // A stream of an earlier service is an ordinary query here.
        if matches!(reply, Reply::Head) {
            return;
        }

        let pool = self.pool_of(id);
        let call = &mut self.calls[id];
        let client = call.client;
        if let Some(mut connection) = call.connection.take() {
            let is_answered = matches!(reply, Reply::Status(..));
            if let Some(proxied) = connection.proxied.as_mut() {
                self.proxy_sees_first_reply(proxied, is_answered);
            }

            let idle = &mut self.clients[client].idle_connections;
            if is_answered && pool.is_some_and(|pool| idle.len() < pool.idle_max) {
                idle.push_back(*connection);
            }
        }
        self.end_call(id, reply.call_end());
    }
}
