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

use crate::error::{Error, Result};

/// The most connections per feature group.
const CONNECTIONS_MAX: usize = 4;
const ANSWER_WAIT: Duration = Duration::from_secs(5);
/// The longest accepted string. No record or error message is longer.
const TEXT_BYTES_MAX: u64 = 1 << 20;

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
        let wrong = || "expected redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]".to_owned();
        let rest = match text.split_once("://") {
            Some(("redis" | "valkey", rest)) => rest,
            Some(("rediss" | "valkeys", _)) => {
                return Err("TLS is not supported: use a tunnel, and a redis:// address".into());
            }
            _ => return Err(wrong()),
        };

        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = login.split_once(':').unwrap_or(("", login));
        let (host, database) = rest.split_once('/').unwrap_or((rest, ""));
        let (name, port) = match host.rsplit_once(':').filter(|_| !host.ends_with(']')) {
            Some((name, port)) => (name, port.parse::<u16>().map_err(|_| wrong())?),
            None => (host, 6379),
        };
        if name.is_empty() {
            return Err(wrong());
        }

        let plain = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        Ok(Self {
            host: format!("{name}:{port}"),
            user: plain(user),
            password: (!password.is_empty()).then(|| Secret::new(plain(password))),
            database: if database.is_empty() {
                0
            } else {
                database.parse().map_err(|_| wrong())?
            },
        })
    }
}

/// The strings and numbers in a response, with nested arrays flattened.
pub(super) type Reply = Vec<Option<Vec<u8>>>;

type Connection = BufReader<TcpStream>;

/// A connection pool for one server.
pub(super) struct Client {
    address: ValkeyAddress,
    idle: Mutex<Vec<Connection>>,
    room: Semaphore,
}

impl Client {
    pub(super) fn new(address: ValkeyAddress) -> Self {
        Self { address, idle: Mutex::default(), room: Semaphore::new(CONNECTIONS_MAX) }
    }

    /// Sends a command, which must be safe to repeat.
    pub(super) async fn call(&self, words: &[&[u8]]) -> Result<Reply> {
        let _room = self.room.acquire().await;
        let answered = timeout(ANSWER_WAIT, self.try_twice(words)).await;
        let answered = answered.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()));
        answered.map_err(|error| Error::Lost(format!("Valkey at {}: {error}", self.address.host)))
    }

    async fn try_twice(&self, words: &[&[u8]]) -> io::Result<Reply> {
        let idle = lock(&self.idle).pop();
        // The server may have closed the idle connection in the meantime.
        if let Some(mut connection) = idle
            && let Ok(reply) = ask(&mut connection, words).await
        {
            lock(&self.idle).push(connection);
            return Ok(reply);
        }

        let mut connection = self.connect().await?;
        let reply = ask(&mut connection, words).await?;
        lock(&self.idle).push(connection);
        Ok(reply)
    }

    async fn connect(&self) -> io::Result<Connection> {
        let ValkeyAddress { host, user, password, database } = &self.address;
        let stream = TcpStream::connect(host.as_str()).await?;
        stream.set_nodelay(true)?;
        let mut connection = BufReader::new(stream);

        if let Some(password) = password {
            let user = if user.is_empty() { "default" } else { user.as_str() };
            ask(&mut connection, &[b"AUTH", user.as_bytes(), password.reveal().as_bytes()]).await?;
        }
        if *database != 0 {
            ask(&mut connection, &[b"SELECT", database.to_string().as_bytes()]).await?;
        }
        Ok(connection)
    }
}

async fn ask(connection: &mut Connection, words: &[&[u8]]) -> io::Result<Reply> {
    let mut request = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        request.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        request.extend_from_slice(word);
        request.extend_from_slice(b"\r\n");
    }

    connection.write_all(&request).await?;
    read(connection).await
}

async fn read(input: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Reply> {
    let foreign = || io::Error::other("its answer is not in the protocol of Valkey");
    let (mut reply, mut missing, mut line) = (Reply::new(), 1_u64, String::new());
    while missing > 0 {
        missing -= 1;
        line.clear();
        (&mut *input).take(TEXT_BYTES_MAX).read_line(&mut line).await?;
        let whole = line.strip_suffix("\r\n").ok_or(ErrorKind::UnexpectedEof)?;
        let (kind, rest) = whole.split_at_checked(1).ok_or_else(foreign)?;

        match (kind, rest.parse::<u32>()) {
            ("-", _) => return Err(io::Error::other(rest.to_owned())),
            ("+" | ":", _) => reply.push(Some(rest.into())),
            ("$" | "*", _) if rest == "-1" => reply.push(None),
            ("*", Ok(count)) => missing += u64::from(count),
            ("$", Ok(length)) if u64::from(length) <= TEXT_BYTES_MAX => {
                let mut text = vec![0; length as usize + 2];
                input.read_exact(&mut text).await?;
                text.truncate(length as usize);
                reply.push(Some(text));
            }
            _ => return Err(foreign()),
        }
    }
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_and_no_error_shows_a_password() {
        let full: ValkeyAddress = "redis://ann:p%40ss@[::1]:7000/2".parse().expect("valid");
        let password = Some(Secret::new("p@ss"));
        let (host, user) = ("[::1]:7000".into(), "ann".into());
        assert_eq!(full, ValkeyAddress { host, user, password, database: 2 });
        assert_eq!("valkey://cache".parse::<ValkeyAddress>().expect("valid").host, "cache:6379");

        for wrong in
            ["cache:1", "rediss://:pw@cache", "redis://:pw@", "redis://:pw@a:b", "redis://a/b"]
        {
            assert!(!wrong.parse::<ValkeyAddress>().expect_err(wrong).contains("pw"));
        }
    }

    #[tokio::test]
    async fn an_answer_that_is_cut_off_is_an_error() {
        let whole = b"*2\r\n$1\r\n0\r\n*3\r\n$4\r\na\r\nb\r\n$-1\r\n:7\r\n";
        let texts = [Some("0"), Some("a\r\nb"), None, Some("7")].map(|it| it.map(Vec::from));
        assert_eq!(read(&mut &whole[..]).await.expect("whole"), texts);

        for end in 0..whole.len() {
            assert!(read(&mut &whole[..end]).await.is_err(), "{end}");
        }
        assert!(read(&mut &b"HTTP/1.1 400\r\n"[..]).await.is_err());
    }
}
