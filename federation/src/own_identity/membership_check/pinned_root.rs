//! Learns the root that has replaced an expired one, from the digest that an operator has given this gateway.

use std::sync::Arc;

use isthmus_identity::{VerifyError, certificate_key_digest, pinned_client_config};
use isthmus_model::name::host::HostPort;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::registry::Registry;

use super::{InquiryError, MembershipChecker};
use crate::rpc::dial::ALPN_H2;
use crate::rpc::route::Connect;

impl MembershipChecker<'_> {
    /// Returns the roots under which a member is accepted: the trusted ones, or only the pinned one, which the member
    /// itself supplies. A gateway trusts that root once it has certified the gateway.
    pub(super) async fn roots_to_expect(
        &self,
        registry: &Registry,
        way: (&Connect, &HostPort),
    ) -> Result<Vec<Vec<u8>>, InquiryError> {
        let data = self.own.lock().data.clone();
        let file = if self.is_expired() { data.read_node()? } else { None };
        let Some(pinned) = file.and_then(|file| file.pinned_root) else { return Ok(self.own.lock().trusted_roots()) };

        let federation = self.handle.dialer().federation().clone();
        let tls = pinned_client_config(pinned, federation, Arc::new(SpiffeId::is_gateway), None, &[ALPN_H2]);
        let mut client = self.new_readmission_client(way, tls);
        let mut roots = match self.query_membership(&mut client, registry, Vec::new()).await {
            Err(InquiryError::Unanswered(status))
                if matches!(VerifyError::find_in(&status), Some(VerifyError::RootMismatch)) =>
            {
                return Err(InquiryError::OtherRoot);
            }
            reply => reply?.roots,
        };
        roots.retain(|root| certificate_key_digest(root).is_ok_and(|key| key == pinned));
        Ok(roots)
    }
}
