//! The gRPC client and server of the cluster's API, for messages that are already encoded.
//!
//! The generated client and server would compile tonic's code once for each of about 70 methods, and that again after
//! each change of the planner.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf as _, BufMut as _, Bytes};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use prost::Message;
use skep_proto::v1::control_server::{Control as _, SERVICE_NAME};
use tonic::body::Body;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use tower::service_fn;

use super::{Control, MAX_MESSAGE_BYTES, METHODS};

/// A call that ends with an encoded answer.
pub(super) type Answer<'a> = BoxFuture<'a, Result<Bytes, Status>>;

/// Starts a call of one method of the API.
pub(super) type Method = fn(&Control, Request<Bytes>) -> Result<Answer<'_>, Status>;

/// The only method that answers with a stream.
const WATCH_EVENTS: &str = "watch_events";

pub(super) fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

pub(super) fn decode<T: Message + Default>(message: Bytes) -> Result<T, Status> {
    T::decode(message).map_err(|error| Status::internal(error.to_string()))
}

pub(super) fn decode_request<T: Message + Default>(request: Request<Bytes>) -> Result<Request<T>, Status> {
    let (metadata, extensions, message) = request.into_parts();
    Ok(Request::from_parts(metadata, extensions, decode(message)?))
}

pub(super) fn encode_answer<'a, T: Message + 'a>(call: BoxFuture<'a, Result<Response<T>, Status>>) -> Answer<'a> {
    Box::pin(async move { Ok(encode(call.await?.get_ref())) })
}

/// Calls a method on another manager. `method`: its name in Rust.
pub(super) async fn call(channel: Channel, method: &str, request: Request<Bytes>) -> Result<Response<Bytes>, Status> {
    let path = format!("/{SERVICE_NAME}/{}", grpc_name(method));
    let path = path.parse().map_err(|_| Status::internal(format!("{path} is not a valid path")))?;
    let mut client = tonic::client::Grpc::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
    client.ready().await.map_err(|error| Status::unknown(format!("the connection is not ready: {error}")))?;
    client.unary(request, path, Encoded).await
}

/// Serves the API to other managers.
#[derive(Clone)]
pub(crate) struct ControlService(pub(crate) Arc<Control>);

impl tonic::server::NamedService for ControlService {
    const NAME: &'static str = SERVICE_NAME;
}

impl tower::Service<http::Request<Body>> for ControlService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let control = Arc::clone(&self.0);
        let name = rust_name(request.uri().path().rsplit('/').next().unwrap_or_default());
        let mut server = tonic::server::Grpc::new(Encoded).max_decoding_message_size(MAX_MESSAGE_BYTES);
        if name == WATCH_EVENTS {
            let handler = service_fn(move |request| watch_events(Arc::clone(&control), request));
            return Box::pin(async move { Ok(server.server_streaming(handler, request).await) });
        }
        let Some(&(_, method)) = METHODS.iter().find(|(known, _)| *known == name) else {
            return Box::pin(async {
                Ok(Status::unimplemented("this manager does not support this API call").into_http())
            });
        };
        let handler = service_fn(move |request| answer(Arc::clone(&control), method, request));
        Box::pin(async move { Ok(server.unary(handler, request).await) })
    }
}

async fn answer(control: Arc<Control>, method: Method, request: Request<Bytes>) -> Result<Response<Bytes>, Status> {
    let call = method(&control, request)?;
    call.await.map(Response::new)
}

/// A stream of encoded events.
struct Events(BoxStream<'static, Result<Bytes, Status>>);

impl futures::Stream for Events {
    type Item = Result<Bytes, Status>;

    fn poll_next(mut self: std::pin::Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

async fn watch_events(control: Arc<Control>, request: Request<Bytes>) -> Result<Response<Events>, Status> {
    let events = control.watch_events(decode_request(request)?).await?;
    Ok(events.map(|events| Events(events.map_ok(|event| encode(&event)).boxed())))
}

/// Converts `get_node` to `GetNode`.
fn grpc_name(rust_name: &str) -> String {
    let capitalize = |word: &str| {
        let (first, rest) = word.split_at_checked(1).unwrap_or_default();
        first.to_ascii_uppercase() + rest
    };
    rust_name.split('_').map(capitalize).collect()
}

/// Converts `GetNode` to `get_node`.
fn rust_name(grpc_name: &str) -> String {
    let mut name = String::new();
    for letter in grpc_name.chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}

/// The codec that passes messages on unchanged.
struct Encoded;

impl Codec for Encoded {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_method_of_the_protocol_is_called_and_served_under_its_name() {
        let protocol = include_str!("../../../proto/proto/skep/v1/control.proto");
        let service = protocol.lines().skip_while(|line| *line != "service Control {").take_while(|line| *line != "}");
        let mut declared: Vec<&str> =
            service.filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next()).collect();
        let names = || METHODS.iter().map(|(name, _)| *name).chain([WATCH_EVENTS]);
        let mut called: Vec<String> = names().map(grpc_name).collect();
        declared.sort_unstable();
        called.sort_unstable();
        assert_eq!(called, declared);
        assert!(names().all(|name| rust_name(&grpc_name(name)) == name));
    }
}
