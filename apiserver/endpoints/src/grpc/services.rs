//! [`GrpcServices`]: routes each gRPC call to its service.

use std::convert::Infallible;

use bytes::Bytes;
use http::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::util::BoxCloneSyncService;
use tower::{Service, ServiceExt};

use crate::http::body::BodyError;

type BoxedGrpcService = BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>;

/// gRPC services by name, for one port.
#[derive(Clone, Default)]
pub struct GrpcServices(Vec<(&'static str, BoxedGrpcService)>);

impl GrpcServices {
    pub fn with<S>(mut self, service: S) -> Self
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>
            + NamedService
            + Clone
            + Send
            + Sync
            + 'static,
        S::Future: Send + 'static,
    {
        self.0.push((S::NAME, BoxCloneSyncService::new(service)));
        self
    }

    /// Routes a call of `/<service>/<method>`; unknown services are unimplemented.
    pub(crate) async fn call<B>(&self, request: Request<B>) -> Response<Body>
    where
        B: http_body::Body<Data = Bytes, Error: Into<BodyError>> + Send + 'static,
    {
        let name = request.uri().path().split('/').nth(1).unwrap_or_default();
        match self.0.iter().find(|(registered, _)| *registered == name) {
            Some((_, service)) => {
                let response = service.clone().oneshot(request.map(Body::new)).await;
                response.unwrap_or_else(|never| match never {})
            }
            None => Status::unimplemented(format!("unknown service {name}")).into_http(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::Empty;
    use tonic::Code;

    /// Responds to every call with this status code.
    #[derive(Clone)]
    struct FixedStatusService(Code);

    impl NamedService for FixedStatusService {
        const NAME: &'static str = "keelson.test.v1.Says";
    }

    impl Service<Request<Body>> for FixedStatusService {
        type Response = Response<Body>;
        type Error = Infallible;
        type Future = std::future::Ready<Result<Response<Body>, Infallible>>;

        fn poll_ready(&mut self, _: &mut std::task::Context<'_>) -> std::task::Poll<Result<(), Infallible>> {
            std::task::Poll::Ready(Ok(()))
        }

        fn call(&mut self, _: Request<Body>) -> Self::Future {
            std::future::ready(Ok(Status::new(self.0, "").into_http()))
        }
    }

    #[tokio::test]
    async fn calls_are_routed_by_service_name() {
        let services = GrpcServices::default().with(FixedStatusService(Code::Aborted));
        for (path, code) in [
            ("/keelson.test.v1.Says/Anything", Code::Aborted),
            ("/keelson.test.v1.Say/Anything", Code::Unimplemented),
            ("/", Code::Unimplemented),
        ] {
            let request = Request::builder().uri(path).body(Empty::new()).unwrap();
            let response = services.call(request).await;
            let status = Status::from_header_map(response.headers()).unwrap();
            assert_eq!(status.code(), code, "{path}");
        }
    }
}
