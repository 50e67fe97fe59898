//! Authorizes gRPC calls before their messages are read, and writes mutating calls to the audit log.

use std::task::{Context, Poll};

use futures::future::{BoxFuture, FutureExt, ready};
use http_body_util::BodyExt;
use support::tasks;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinError;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::{Code, Status};
use tower::Layer;

use crate::net::access::{self, Caller};
use crate::net::audit::{self, Changed};

/// Adds [`Authorized`] to a gRPC server.
#[derive(Clone, Copy, Debug)]
pub struct Authorize;

impl<S> Layer<S> for Authorize {
    type Service = Authorized<S>;

    fn layer(&self, services: S) -> Authorized<S> {
        Authorized(services)
    }
}

/// A node's gRPC services behind the authorization check.
#[derive(Clone, Debug)]
pub struct Authorized<S>(S);

impl<S> Service<Request<Body>> for Authorized<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Future: Send + 'static>,
    S::Error: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let method = request.uri().path().to_owned();
        let Some(caller) = request.extensions().get::<Caller>().cloned() else {
            return ready(Ok(Status::internal("cannot identify the caller").into_http())).boxed();
        };
        let permit = match caller.may_call(&method).and_then(|()| caller.begin_call()) {
            Ok(permit) => permit,
            Err(refusal) => {
                audit::refused(&caller, &method, &refusal.message());
                return ready(Ok(refusal.into_http())).boxed();
            }
        };
        let answered = self.0.call(request);
        let answered = async move {
            let answer = answered.await?;
            // A streaming response (a listing or a watch) holds the permit until it ends.
            Ok(match permit {
                Some(permit) => answer.map(|body| keep(permit, body)),
                None => answer,
            })
        };
        if !access::changes(&method) {
            return answered.boxed();
        }
        let log = move |answer: &Response<Body>| {
            // Look for an error status in the headers, which is where gRPC puts it when a call fails without
            // a response message.
            let status = Status::from_header_map(answer.headers()).filter(|status| status.code() != Code::Ok);
            let changed = answer.extensions().get::<Changed>().map(|changed| changed.0.as_str());
            let result = status.as_ref().map_or(changed.unwrap_or("nothing was changed"), Status::message);
            audit::changing(&caller, &method, result);
        };
        // Log from a separate task. If the caller disconnects, the returned future is dropped, but the change
        // may still commit and must be audited.
        let logged = tasks::spawn("audit", answered.inspect(move |answered| _ = answered.as_ref().map(log)));
        let failed = |error: JoinError| Ok(Status::internal(error.to_string()).into_http());
        logged.map(move |answered| answered.unwrap_or_else(failed)).boxed()
    }
}

/// Holds a permit until the body is sent or dropped.
fn keep(permit: OwnedSemaphorePermit, body: Body) -> Body {
    Body::new(body.map_frame(move |frame| {
        let _ = &permit;
        frame
    }))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::fs::File;
    use std::sync::Arc;
    use std::time::Duration;

    use tower::service_fn;

    use super::*;
    use crate::net::access::Role;

    #[tokio::test]
    async fn changes_are_logged_although_their_caller_has_left() {
        let log = tempfile::NamedTempFile::new().expect("a file");
        let writer = Arc::new(File::options().append(true).open(log.path()).expect("it exists"));
        let _logs = tracing::subscriber::set_default(tracing_subscriber::fmt().with_writer(writer).finish());
        let mut services = Authorized(service_fn(async |request: Request<Body>| {
            runner::wait::let_pass("a slow handler", Duration::from_millis(10)).await;
            let mut answer = Response::new(Body::empty());
            if request.uri().path().ends_with("/CloseHandle") {
                answer.extensions_mut().insert(Changed("durable_file_id=7".to_owned()));
            }
            Ok::<_, Infallible>(answer)
        }));
        for (method, expected) in [("CloseHandle", "durable_file_id=7"), ("DrainNode", "nothing was changed")]
        {
            let mut request = Request::new(Body::empty());
            *request.uri_mut() = format!("/holdfast.ops.v1.Ops/{method}").parse().expect("a path");
            request.extensions_mut().insert(Caller::at_unix_socket(Role::Operator, 0, None));
            drop(services.call(request));
            runner::wait::until!(
                std::fs::read_to_string(log.path()).expect("a log").contains(expected),
                "{expected}"
            );
        }
    }
}
