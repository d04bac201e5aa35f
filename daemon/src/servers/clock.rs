//! Tells managers the time of this machine, at the port that all nodes have.
//!
//! The call needs no certificate, because it must work when certificates have expired or clocks are wrong. It is the
//! same call as at a manager's port, and returns no root certificate here.

use std::time::SystemTime;

use skep_proto::time::unix_ns;
use skep_proto::v1::certificate_authority_server::{CertificateAuthority, CertificateAuthorityServer};
use skep_proto::v1::{GetRootCaRequest, GetRootCaResponse, IssueCertificateRequest, IssueCertificateResponse};
use tonic::{Request, Response, Status};

/// The size limit of a request, whose sender is not authenticated. Valid requests are empty.
const MAX_REQUEST_BYTES: usize = 1024;

pub(crate) struct ClockServer;

pub(crate) fn service() -> CertificateAuthorityServer<ClockServer> {
    CertificateAuthorityServer::new(ClockServer).max_decoding_message_size(MAX_REQUEST_BYTES)
}

#[tonic::async_trait]
impl CertificateAuthority for ClockServer {
    async fn get_root_ca(&self, _: Request<GetRootCaRequest>) -> Result<Response<GetRootCaResponse>, Status> {
        Ok(Response::new(GetRootCaResponse { root_pem: String::new(), now_ns: unix_ns(SystemTime::now()) }))
    }

    async fn issue_certificate(
        &self,
        _: Request<IssueCertificateRequest>,
    ) -> Result<Response<IssueCertificateResponse>, Status> {
        Err(Status::unimplemented("this is not the port of a manager"))
    }
}
