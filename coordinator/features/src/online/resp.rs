//! A client for RESP2, the protocol of Valkey and Redis.

use std::io::{self, ErrorKind};
use std::str::FromStr;
use std::sync::Mutex;
use std::time::Duration;

use api::Secret;
use api::lock;
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::error::{FeatureStoreError, Result};

/// Maximum number of connections per feature group.
const MAX_CONNECTIONS: usize = 4;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest accepted string. No record or error message is longer.
const MAX_STRING_BYTES: u64 = 1 << 20;

/// The address of a Valkey or Redis server: `redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValkeyAddress {
    host: String,
    user: String,
    password: Option<Secret>,
    database: u32,
}

impl FromStr for ValkeyAddress {
    type Err = String;

    /// The error does not echo the input, which may contain a password.
    fn from_str(text: &str) -> Result<Self, String> {
        let format_error =
            || "expected redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]".to_owned();
        let rest = match text.split_once("://") {
            Some(("redis" | "valkey", rest)) => rest,
            Some(("rediss" | "valkeys", _)) => {
                return Err("TLS is not supported: use a tunnel, and a redis:// URL".into());
            }
            _ => return Err(format_error()),
        };

        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = login.split_once(':').unwrap_or(("", login));
        let (host, database) = rest.split_once('/').unwrap_or((rest, ""));
        let (name, port) = match host.rsplit_once(':').filter(|_| !host.ends_with(']')) {
            Some((name, port)) => (name, port.parse::<u16>().map_err(|_| format_error())?),
            None => (host, 6379),
        };
        if name.is_empty() {
            return Err(format_error());
        }

        let percent_decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        Ok(Self {
            host: format!("{name}:{port}"),
            user: percent_decode(user),
            password: (!password.is_empty()).then(|| Secret::new(percent_decode(password))),
            database: if database.is_empty() {
                0
            } else {
                database.parse().map_err(|_| format_error())?
            },
        })
    }
}

/// The strings and numbers in a response, with nested arrays flattened.
pub(super) type RespReply = Vec<Option<Vec<u8>>>;

type Connection = BufReader<TcpStream>;

/// A connection pool for one server.
pub(super) struct RespClient {
    address: ValkeyAddress,
    idle_connections: Mutex<Vec<Connection>>,
    permits: Semaphore,
}

impl RespClient {
    pub(super) fn new(address: ValkeyAddress) -> Self {
        Self {
            address,
            idle_connections: Mutex::default(),
            permits: Semaphore::new(MAX_CONNECTIONS),
        }
    }

    /// Sends a command, which must be safe to repeat.
    pub(super) async fn call(&self, arguments: &[&[u8]]) -> Result<RespReply> {
        let _permit = self.permits.acquire().await;
        let result = timeout(RESPONSE_TIMEOUT, self.call_with_reconnect(arguments)).await;
        let result = result.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()));
        result.map_err(|error| {
            FeatureStoreError::SessionLost(format!("Valkey at {}: {error}", self.address.host))
        })
    }

    async fn call_with_reconnect(&self, arguments: &[&[u8]]) -> io::Result<RespReply> {
        let idle_connection = lock(&self.idle_connections).pop();
        // The server may have closed the idle connection, so retry on a new one after any error.
        if let Some(mut connection) = idle_connection
            && let Ok(reply) = send_command(&mut connection, arguments).await
        {
            lock(&self.idle_connections).push(connection);
            return Ok(reply);
        }

        let mut connection = self.connect().await?;
        let reply = send_command(&mut connection, arguments).await?;
        lock(&self.idle_connections).push(connection);
        Ok(reply)
    }

    async fn connect(&self) -> io::Result<Connection> {
        let ValkeyAddress { host, user, password, database } = &self.address;
        let stream = TcpStream::connect(host.as_str()).await?;
        stream.set_nodelay(true)?;
        let mut connection = BufReader::new(stream);

        if let Some(password) = password {
            let user = if user.is_empty() { "default" } else { user.as_str() };
            send_command(
                &mut connection,
                &[b"AUTH", user.as_bytes(), password.reveal().as_bytes()],
            )
            .await?;
        }
        if *database != 0 {
            send_command(&mut connection, &[b"SELECT", database.to_string().as_bytes()]).await?;
        }
        Ok(connection)
    }
}

async fn send_command(connection: &mut Connection, arguments: &[&[u8]]) -> io::Result<RespReply> {
    let mut request = format!("*{}\r\n", arguments.len()).into_bytes();
    for argument in arguments {
        request.extend_from_slice(format!("${}\r\n", argument.len()).as_bytes());
        request.extend_from_slice(argument);
        request.extend_from_slice(b"\r\n");
    }

    connection.write_all(&request).await?;
    read_reply(connection).await
}

async fn read_reply(input: &mut (impl AsyncBufRead + Unpin)) -> io::Result<RespReply> {
    let protocol_error = || io::Error::other("its response is not in the Valkey protocol");
    let mut reply = RespReply::new();
    let mut remaining_elements = 1_u64;
    let mut line = String::new();
    while remaining_elements > 0 {
        remaining_elements -= 1;
        line.clear();
        (&mut *input).take(MAX_STRING_BYTES).read_line(&mut line).await?;
        let header = line.strip_suffix("\r\n").ok_or(ErrorKind::UnexpectedEof)?;
        let (kind, rest) = header.split_at_checked(1).ok_or_else(protocol_error)?;

        // The first byte gives the type: `-` error, `+` simple string, `:` integer, `$` bulk
        // string, `*` array. A length of -1 means null.
        match (kind, rest.parse::<u32>()) {
            ("-", _) => return Err(io::Error::other(rest.to_owned())),
            ("+" | ":", _) => reply.push(Some(rest.into())),
            ("$" | "*", _) if rest == "-1" => reply.push(None),
            ("*", Ok(count)) => remaining_elements += u64::from(count),
            ("$", Ok(length)) if u64::from(length) <= MAX_STRING_BYTES => {
                // Also read the trailing CRLF.
                let mut bytes = vec![0; length as usize + 2];
                input.read_exact(&mut bytes).await?;
                bytes.truncate(length as usize);
                reply.push(Some(bytes));
            }
            _ => return Err(protocol_error()),
        }
    }
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_parse_and_errors_hide_the_password() {
        let address: ValkeyAddress = "redis://ann:p%40ss@[::1]:7000/2".parse().expect("valid");
        let password = Some(Secret::new("p@ss"));
        let host = "[::1]:7000".into();
        let user = "ann".into();
        assert_eq!(address, ValkeyAddress { host, user, password, database: 2 });
        assert_eq!("valkey://cache".parse::<ValkeyAddress>().expect("valid").host, "cache:6379");

        for invalid_url in
            ["cache:1", "rediss://:pw@cache", "redis://:pw@", "redis://:pw@a:b", "redis://a/b"]
        {
            assert!(!invalid_url.parse::<ValkeyAddress>().expect_err(invalid_url).contains("pw"));
        }
    }

    #[tokio::test]
    async fn truncated_response_is_an_error() {
        let response = b"*2\r\n$1\r\n0\r\n*3\r\n$4\r\na\r\nb\r\n$-1\r\n:7\r\n";
        let expected = [Some("0"), Some("a\r\nb"), None, Some("7")].map(|it| it.map(Vec::from));
        assert_eq!(read_reply(&mut &response[..]).await.expect("whole"), expected);

        for end in 0..response.len() {
            assert!(read_reply(&mut &response[..end]).await.is_err(), "{end}");
        }
        assert!(read_reply(&mut &b"HTTP/1.1 400\r\n"[..]).await.is_err());
    }
}
