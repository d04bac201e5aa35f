//! The codec of all generated clients and servers: Protocol Buffers, with small buffers.

use std::marker::PhantomData;

use prost::Message;
use tonic::codec::BufferSettings;
use tonic_prost::{ProstDecoder, ProstEncoder};

/// The initial size of the buffer for each direction of a call; it grows to the largest message. A manager has three
/// such buffers for each session, and with tonic's 8 KiB they took 80 MB in a cluster of 10,000 nodes.
const BUFFER_BYTES: usize = 256;
/// A stream passes its ready messages on when they have this size. Tonic's default.
const BATCH_BYTES: usize = 32 << 10;

/// Sends messages of type `T`, and receives those of type `U`.
pub(crate) struct Codec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for Codec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T: Message + 'static, U: Message + Default + 'static> tonic::codec::Codec for Codec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(BufferSettings::new(BUFFER_BYTES, BATCH_BYTES))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(BufferSettings::new(BUFFER_BYTES, BATCH_BYTES))
    }
}
