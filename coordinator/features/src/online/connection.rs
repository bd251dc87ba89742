//! The address of a Valkey or Redis server, and a connection to it that reopens itself.

use std::str::FromStr;
use std::time::Duration;

use api::Secret;
use percent_encoding::percent_decode_str;
use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use redis::{
    AsyncConnectionConfig, Client, Cmd, ConnectionAddr, FromRedisValue, IntoConnectionInfo,
    RedisConnectionInfo, RedisResult,
};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::error::{FeatureStoreError, Result};

/// The time limit for a command, including any reconnection.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The address of a Valkey or Redis server: `redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValkeyAddress {
    host: String,
    port: u16,
    user: String,
    password: Option<Secret>,
    database: u32,
}

// The URL parser of `redis` would refuse a password with `/`, `?` or `#`.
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
            host: name.trim_matches(['[', ']']).to_owned(),
            port,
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

/// One connection to a server, shared by all concurrent commands.
pub(super) struct ValkeyClient {
    address: ValkeyAddress,
    connection: Mutex<Option<MultiplexedConnection>>,
}

impl ValkeyClient {
    pub(super) fn new(address: ValkeyAddress) -> Self {
        Self { address, connection: Mutex::new(None) }
    }

    /// Sends a command, which must be safe to repeat.
    pub(super) async fn call<T: FromRedisValue>(&self, command: &Cmd) -> Result<T> {
        let reason = match timeout(RESPONSE_TIMEOUT, self.call_with_reconnect(command)).await {
            Ok(Ok(reply)) => return Ok(reply),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "timed out".to_owned(),
        };
        let ValkeyAddress { host, port, .. } = &self.address;
        Err(FeatureStoreError::SessionLost(format!("Valkey at {host}:{port}: {reason}")))
    }

    async fn call_with_reconnect<T: FromRedisValue>(&self, command: &Cmd) -> RedisResult<T> {
        let mut connection = self.shared_connection().await?;
        if let Ok(reply) = command.query_async(&mut connection).await {
            return Ok(reply);
        }

        // The server may have closed the idle connection, so retry on a new one after any error.
        *self.connection.lock().await = None;
        let mut connection = self.shared_connection().await?;
        command.query_async(&mut connection).await
    }

    async fn shared_connection(&self) -> RedisResult<MultiplexedConnection> {
        let mut shared = self.connection.lock().await;
        if let Some(connection) = shared.clone() {
            return Ok(connection);
        }
        let connection = self.connect().await?;
        *shared = Some(connection.clone());
        Ok(connection)
    }

    async fn connect(&self) -> RedisResult<MultiplexedConnection> {
        let ValkeyAddress { host, port, user, password, database } = &self.address;
        let mut login = RedisConnectionInfo::default().set_db(i64::from(*database));
        if !user.is_empty() {
            login = login.set_username(user);
        }
        if let Some(password) = password {
            login = login.set_password(password.reveal());
        }

        let server = ConnectionAddr::Tcp(host.clone(), *port)
            .into_connection_info()?
            .set_redis_settings(login)
            .set_tcp_settings(TcpSettings::default().set_nodelay(true));
        let client = Client::open(server)?;
        // `call` has the time limit. The library's own limits are a second or less.
        let config =
            AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
        client.get_multiplexed_async_connection_with_config(&config).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_parse_and_errors_hide_the_password() {
        let address: ValkeyAddress = "redis://ann:p%40ss@[::1]:7000/2".parse().expect("valid");
        let password = Some(Secret::new("p@ss"));
        let host = "::1".into();
        let user = "ann".into();
        assert_eq!(address, ValkeyAddress { host, port: 7000, user, password, database: 2 });

        let address: ValkeyAddress = "valkey://:a/b#c@cache".parse().expect("valid");
        assert_eq!((address.host.as_str(), address.port), ("cache", 6379));
        assert_eq!(address.password, Some(Secret::new("a/b#c")));

        for invalid_url in
            ["cache:1", "rediss://:pw@cache", "redis://:pw@", "redis://:pw@a:b", "redis://a/b"]
        {
            assert!(!invalid_url.parse::<ValkeyAddress>().expect_err(invalid_url).contains("pw"));
        }
    }
}
