//! Type-erased messages of unary calls. With them, the retry loop and the gRPC client are compiled
//! once instead of once for each method.

use std::any::Any;

use bytes::{BufMut as _, Bytes};
use prost::{DecodeError, Message};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::header::HasHeader;

/// A decoded response.
pub(super) trait ErasedResponse: Any + HasHeader + Send + Sync {}

impl<A: Any + HasHeader + Send + Sync> ErasedResponse for A {}

/// An encoded request, and the codec for its response.
pub(super) struct Erased {
    pub message: Bytes,
    pub codec: ErasedCodec,
}

impl Erased {
    pub fn new<A: Message + Default + ErasedResponse>(request: impl Message) -> Self {
        let codec = ErasedCodec(|bytes| Ok(Box::new(A::decode(bytes)?)));
        Self { message: request.encode_to_vec().into(), codec }
    }
}

/// Downcasts a response to `A`, which must be the type that was passed to [`Erased::new`].
pub(super) fn typed<A: Any>(answer: Box<dyn Any>) -> A {
    *answer.downcast().expect("its codec makes this type")
}

#[derive(Clone, Copy)]
pub(super) struct ErasedCodec(Decode);

type Decode = fn(&mut DecodeBuf<'_>) -> Result<Box<dyn ErasedResponse>, DecodeError>;

impl Codec for ErasedCodec {
    type Encode = Bytes;
    type Decode = Box<dyn ErasedResponse>;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for ErasedCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put_slice(&message);
        Ok(())
    }
}

impl Decoder for ErasedCodec {
    type Item = Box<dyn ErasedResponse>;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<Self::Item>, Status> {
        self.0(bytes).map(Some).map_err(|error| Status::internal(error.to_string()))
    }
}
