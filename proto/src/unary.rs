//! Calls with one message each way, as the generated clients make them.

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::StdError;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

/// `Grpc::unary` on bytes: tonic's part of a call is then compiled once, not for each of a hundred methods. The codec only names the messages.
pub(crate) async fn call<T, Q, A>(
    service: &mut Grpc<T>,
    request: Request<Q>,
    path: PathAndQuery,
    _: ProstCodec<Q, A>,
) -> Result<Response<A>, Status>
where
    T: GrpcService<Body>,
    T::ResponseBody: tonic::codegen::Body + Send + 'static,
    <T::ResponseBody as tonic::codegen::Body>::Error: Into<StdError>,
    Q: Message,
    A: Message + Default,
{
    let request = request.map(|message| Bytes::from(message.encode_to_vec()));
    let (metadata, response, extensions) = service.unary(request, path, Plain).await?.into_parts();
    let response = A::decode(response).map_err(|error| Status::internal(error.to_string()))?;
    Ok(Response::from_parts(metadata, response, extensions))
}

/// Messages as the bytes that they are.
#[derive(Clone, Copy)]
struct Plain;

impl Codec for Plain {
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

impl Encoder for Plain {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for Plain {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
