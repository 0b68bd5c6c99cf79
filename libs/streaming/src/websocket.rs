//! Kubernetes' channels over WebSocket: the first byte of each message, or the first digit in the base64 variants, is the channel.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::{SinkExt, Stream, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};

/// Maximum accepted message size, in bytes. Matches upstream, since some clients send a whole file in one message.
const MAX_MESSAGE: usize = 32 << 20;
/// In version 5, a message on this channel closes the channel that it names (KEP-4006).
const CLOSE: u8 = 255;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChannelEncoding {
    /// Binary messages.
    Binary,
    /// Binary messages, and single channels can be closed.
    BinaryWithClose,
    /// Text messages with base64.
    Base64,
}

impl ChannelEncoding {
    /// The encoding used by a subprotocol.
    pub(crate) fn for_protocol(protocol: &str) -> Self {
        match protocol {
            "v5.channel.k8s.io" => Self::BinaryWithClose,
            name if name.contains("base64") => Self::Base64,
            _ => Self::Binary,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ChannelMessage {
    Data(u8, Bytes),
    /// The channel was closed.
    Closed(u8),
}

/// Wraps an upgraded connection as the server side of a WebSocket.
pub(crate) async fn server<S: AsyncRead + AsyncWrite + Unpin>(connection: S) -> WebSocketStream<S> {
    let config = WebSocketConfig::default()
        .max_message_size(Some(MAX_MESSAGE))
        .max_frame_size(Some(MAX_MESSAGE));
    WebSocketStream::from_raw_socket(connection, Role::Server, Some(config)).await
}

/// Sends each item as one message until the items end or the client disconnects. Client messages are ignored.
pub async fn send_each<S>(connection: S, text: bool, items: impl Stream<Item = Bytes>)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let (mut sink, mut incoming) = server(connection).await.split();
    let mut items = std::pin::pin!(items);
    loop {
        let item = tokio::select! {
            item = items.next() => item,
            message = incoming.next() => match message {
                Some(Ok(message)) if !message.is_close() => continue,
                _ => None,
            },
        };
        let message = match item {
            None => return close(&mut sink).await,
            Some(item) if !text => Message::Binary(item),
            Some(item) => match item.try_into() {
                Ok(item) => Message::Text(item),
                Err(_) => return close(&mut sink).await,
            },
        };
        if sink.send(message).await.is_err() {
            return;
        }
    }
}

/// Decodes a message; `None` if it carries nothing. The encoding decides, not the frame type: some clients send text
/// frames with a binary encoding.
pub(crate) fn decode(coding: ChannelEncoding, message: Message) -> Option<ChannelMessage> {
    let mut data = match message {
        Message::Binary(data) => data,
        Message::Text(text) => text.into(),
        _ => return None,
    };
    let first = *data.first()?;
    let _ = data.split_to(1);
    match (coding, first) {
        (ChannelEncoding::Base64, b'0'..=b'9') => {
            Some(ChannelMessage::Data(first - b'0', STANDARD.decode(&data).ok()?.into()))
        }
        (ChannelEncoding::Base64, _) => None,
        (ChannelEncoding::BinaryWithClose, CLOSE) => data.first().map(|closed| ChannelMessage::Closed(*closed)),
        (_, channel) => Some(ChannelMessage::Data(channel, data)),
    }
}

pub(crate) fn encode(coding: ChannelEncoding, channel: u8, data: &[u8]) -> Message {
    match coding {
        ChannelEncoding::Base64 => Message::text(format!("{channel}{}", STANDARD.encode(data))),
        ChannelEncoding::Binary | ChannelEncoding::BinaryWithClose => {
            let mut message = Vec::with_capacity(1 + data.len());
            message.push(channel);
            message.extend_from_slice(data);
            Message::binary(message)
        }
    }
}

/// The next channel message; `None` when the connection is closed. Also responds to pings.
pub(crate) async fn next<R>(stream: &mut R, coding: ChannelEncoding) -> Option<ChannelMessage>
where
    R: futures_util::Stream<Item = Result<Message, tokio_tungstenite::tungstenite::Error>> + Unpin,
{
    loop {
        match stream.next().await? {
            Ok(Message::Close(_)) | Err(_) => return None,
            Ok(message) => {
                if let Some(incoming) = decode(coding, message) {
                    return Some(incoming);
                }
            }
        }
    }
}

/// Sends a Close frame, or the reply to the peer's.
pub(crate) async fn close<W>(sink: &mut W)
where
    W: futures_util::Sink<Message, Error = tokio_tungstenite::tungstenite::Error> + Unpin,
{
    // Clients treat a close without a status as abnormal.
    let normally = CloseFrame {
        code: CloseCode::Normal,
        reason: "".into(),
    };
    // The peer may have disconnected first.
    let _ = sink.send(Message::Close(Some(normally))).await;
    let _ = sink.close().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn channel_messages_round_trip_in_each_encoding() {
        for coding in [
            ChannelEncoding::Binary,
            ChannelEncoding::BinaryWithClose,
            ChannelEncoding::Base64,
        ] {
            let message = encode(coding, 1, b"hello \xff");
            let expected = ChannelMessage::Data(1, Bytes::from_static(b"hello \xff"));
            assert_eq!(decode(coding, message), Some(expected), "{coding:?}");
        }
    }

    #[test]
    fn only_version_five_closes_channels() {
        let message = || Message::binary(vec![255, 0]);
        assert_eq!(
            decode(ChannelEncoding::BinaryWithClose, message()),
            Some(ChannelMessage::Closed(0))
        );
        assert_eq!(
            decode(ChannelEncoding::Binary, message()),
            Some(ChannelMessage::Data(255, Bytes::from_static(&[0])))
        );
        assert_eq!(decode(ChannelEncoding::Binary, Message::binary(Vec::new())), None);
        assert_eq!(decode(ChannelEncoding::Base64, Message::text("x")), None);
        assert_eq!(
            decode(ChannelEncoding::BinaryWithClose, Message::text("\0typed")),
            Some(ChannelMessage::Data(0, Bytes::from_static(b"typed")))
        );
    }
}
