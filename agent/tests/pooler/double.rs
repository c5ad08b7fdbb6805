//! A pooler of transactions with the admin database of PgCat or of PgDog: it does what their processes were
//! seen to do, with everything that harms clients in a switchover. It serves simple queries, without
//! passwords of clients.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::timeout;
use toml::{Table, Value};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    PgCat,
    PgDog,
}

/// The process, until it is dropped.
pub struct Double {
    tasks: tokio::task::JoinHandle<()>,
}

/// The servers of one name.
struct Pool {
    name: String,
    host: String,
    port: u16,
    database: String,
    /// What PgCat compares at RELOAD.
    definition: Value,
    checkout_timeout: Duration,
    places: Semaphore,
    idle: Mutex<Vec<TcpStream>>,
    active: AtomicU64,
    logging_in: AtomicU64,
    paused: AtomicBool,
    resumed: Notify,
}

struct Process {
    kind: Kind,
    config: PathBuf,
    pools: Mutex<HashMap<String, Arc<Pool>>>,
    /// Also those that RELOAD has replaced and clients still use.
    ever: Mutex<Vec<Weak<Pool>>>,
    /// PgDog's maintenance.
    maintenance: watch::Sender<bool>,
    /// Clients of PgDog that have sent only BEGIN.
    begun: AtomicU64,
}

impl Double {
    /// Starts with this configuration.
    pub async fn start(kind: Kind, config: &Path) -> Double {
        let process = Arc::new(Process {
            kind,
            config: config.to_owned(),
            pools: Mutex::default(),
            ever: Mutex::default(),
            maintenance: watch::Sender::new(false),
            begun: AtomicU64::new(0),
        });
        let table = process.reload().await.unwrap();
        let port = table["general"]["port"].as_integer().unwrap();
        let listener = TcpListener::bind(("127.0.0.1", u16::try_from(port).unwrap())).await.unwrap();
        let tasks = tokio::spawn(async move {
            let mut clients = tokio::task::JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                clients.spawn(process.clone().serve(stream));
            }
        });
        Double { tasks }
    }
}

impl Drop for Double {
    fn drop(&mut self) {
        self.tasks.abort();
    }
}

impl Process {
    /// Reads the file; `None` where the real one closes its connection without a word.
    async fn reload(&self) -> Option<Table> {
        let table: Table = std::fs::read_to_string(&self.config).ok()?.parse().ok()?;
        let mut next = HashMap::new();
        for (name, definition) in definitions(self.kind, &table) {
            let known = self.pools.lock().unwrap().get(&name).cloned();
            let same = known.filter(|pool| match self.kind {
                Kind::PgCat => pool.definition == definition,
                // Even dead connections are kept.
                Kind::PgDog => (pool.host.as_str(), pool.port) == reached(self.kind, &definition),
            });
            let pool = match same {
                Some(pool) => pool,
                None => {
                    let pool = Arc::new(Pool::new(self.kind, &name, definition));
                    self.ever.lock().unwrap().push(Arc::downgrade(&pool));
                    pool
                }
            };
            if self.kind == Kind::PgCat {
                let least = pool.definition["users"]["0"].get("min_pool_size").and_then(Value::as_integer);
                for _ in 0..least.unwrap_or(0) {
                    let server = pool.connect().await;
                    pool.idle.lock().unwrap().extend(server);
                }
            }
            next.insert(name, pool);
        }
        *self.pools.lock().unwrap() = next;
        Some(table)
    }

    async fn serve(self: Arc<Self>, mut client: TcpStream) {
        let _ = client.set_nodelay(true);
        let _ = self.converse(&mut client).await;
    }

    async fn converse(&self, client: &mut TcpStream) -> Option<()> {
        let parameters = loop {
            let length = client.read_u32().await.ok()?;
            let mut body = vec![0; usize::try_from(length).ok()?.checked_sub(4)?];
            client.read_exact(&mut body).await.ok()?;
            match body.get(..4)? {
                [0, 3, ..] => break body.split_off(4),
                _ => client.write_all(b"N").await.ok()?,
            }
        };
        let words: Vec<String> = parameters
            .split(|byte| *byte == 0)
            .map(|word| String::from_utf8_lossy(word).into_owned())
            .collect();
        let parameter = |name: &str| words.chunks(2).find(|pair| pair[0] == name).map(|pair| pair[1].clone());
        let database = parameter("database").or_else(|| parameter("user"))?;
        let admin = database == if self.kind == Kind::PgCat { "pgcat" } else { "admin" };
        if admin {
            client.write_all(&message(b'R', &3u32.to_be_bytes())).await.ok()?;
            let (kind, password) = read(client).await?;
            if kind != b'p' || password != b"secret\0" {
                client.write_all(&error("password authentication failed")).await.ok()?;
                return None;
            }
        }
        let mut greeting = message(b'R', &0u32.to_be_bytes());
        greeting.extend(message(b'S', b"client_encoding\0UTF8\0"));
        greeting.extend(ready());
        client.write_all(&greeting).await.ok()?;
        if admin { self.administrate(client).await } else { self.pool(client, &database).await }
    }

    /// One transaction after the other, each on any server.
    async fn pool(&self, client: &mut TcpStream, name: &str) -> Option<()> {
        let mut held: Option<(Arc<Pool>, TcpStream)> = None;
        let mut begun: Option<Counted<'_>> = None;
        loop {
            let (kind, body) = read(client).await?;
            if kind != b'Q' {
                return None;
            }
            let (pool, mut server) = match held.take() {
                Some(held) => held,
                None => {
                    if begun.is_none() {
                        let mut maintenance = self.maintenance.subscribe();
                        maintenance.wait_for(|on| !on).await.ok()?;
                        // As with replicas: the next statement decides which server is needed.
                        if self.kind == Kind::PgDog && body == b"BEGIN\0" {
                            self.begun.fetch_add(1, Ordering::SeqCst);
                            begun = Some(Counted(&self.begun));
                            let reply = [message(b'C', b"BEGIN\0"), message(b'Z', b"T")].concat();
                            client.write_all(&reply).await.ok()?;
                            continue;
                        }
                    }
                    let pool = self.pools.lock().unwrap().get(name).cloned()?;
                    if pool.paused.load(Ordering::SeqCst) {
                        // Indefinitely, if RELOAD removes this pool.
                        pool.resumed.notified().await;
                    }
                    match timeout(pool.checkout_timeout, pool.take()).await {
                        Ok(server) => (pool, server),
                        Err(_) => {
                            let mut reply = error("could not get connection from the pool - AllServersDown");
                            reply.extend(ready());
                            client.write_all(&reply).await.ok()?;
                            continue;
                        }
                    }
                }
            };
            if begun.take().is_some() {
                // If the server has gone, the statement itself fails.
                let _ = relay(&mut tokio::io::sink(), &mut server, &message(b'Q', b"BEGIN\0")).await;
            }
            let ended = relay(client, &mut server, &message(kind, &body)).await;
            match ended {
                Some(b'I') => pool.give_back(Some(server)),
                Some(_) => held = Some((pool, server)),
                None => {
                    pool.give_back(None);
                    let mut reply = error("terminating connection due to administrator command");
                    reply.extend(ready());
                    client.write_all(&reply).await.ok()?;
                }
            }
        }
    }

    async fn administrate(&self, client: &mut TcpStream) -> Option<()> {
        loop {
            let (kind, body) = read(client).await?;
            if kind != b'Q' {
                return None;
            }
            let command = String::from_utf8_lossy(&body).trim_end_matches('\0').to_owned();
            let mut answer = Vec::new();
            let tag = match (self.kind, command.as_str()) {
                (_, "RELOAD") => {
                    self.reload().await?;
                    "RELOAD"
                }
                (Kind::PgDog, "MAINTENANCE ON" | "MAINTENANCE OFF") => {
                    self.maintenance.send_replace(command.ends_with("ON"));
                    &command
                }
                (Kind::PgDog, "RECONNECT") => {
                    for pool in self.pools.lock().unwrap().values() {
                        pool.idle.lock().unwrap().clear();
                    }
                    "RECONNECT"
                }
                (Kind::PgCat, "PAUSE" | "RESUME") => {
                    for pool in self.pools.lock().unwrap().values() {
                        pool.paused.store(command == "PAUSE", Ordering::SeqCst);
                        pool.resumed.notify_waiters();
                    }
                    &command
                }
                (kind, command) if command.starts_with("SHOW ") => {
                    answer = self.show(kind, command)?;
                    "SHOW"
                }
                _ => {
                    answer = error("syntax error in admin command");
                    ""
                }
            };
            if !tag.is_empty() {
                answer.extend(message(b'C', format!("{tag}\0").as_bytes()));
            }
            answer.extend(ready());
            client.write_all(&answer).await.ok()?;
        }
    }

    fn show(&self, kind: Kind, command: &str) -> Option<Vec<u8>> {
        if command.starts_with("SHOW CLIENTS") {
            let row = |_| BTreeMap::from([("state", "idle in transaction".to_owned())]);
            return Some(table(&(0..self.begun.load(Ordering::SeqCst)).map(row).collect::<Vec<_>>()));
        }
        let pools: Vec<Arc<Pool>> = match command {
            "SHOW SERVERS" => self.ever.lock().unwrap().iter().filter_map(Weak::upgrade).collect(),
            _ => self.pools.lock().unwrap().values().cloned().collect(),
        };
        let rows = pools.iter().flat_map(|pool| {
            let (name, port) = (pool.name.clone(), pool.port.to_string());
            let active = pool.active.load(Ordering::SeqCst);
            let idle = pool.idle.lock().unwrap().len();
            let row = |cells: &[(&'static str, String)]| cells.iter().cloned().collect::<BTreeMap<_, _>>();
            let server = |state: &str| match kind {
                Kind::PgCat => row(&[("database_name", name.clone()), ("state", state.into())]),
                Kind::PgDog => row(&[
                    ("database", name.clone()),
                    ("addr", pool.host.clone()),
                    ("port", port.clone()),
                    ("state", state.into()),
                    ("remote_pid", "7".into()),
                ]),
            };
            match (kind, command) {
                (Kind::PgCat, "SHOW DATABASES") => vec![row(&[
                    ("name", format!("{name}_shard_0_primary")),
                    ("host", pool.host.clone()),
                    ("port", port),
                ])],
                (Kind::PgDog, "SHOW POOLS") => vec![row(&[
                    ("database", name),
                    ("user", "postgres".into()),
                    ("addr", pool.host.clone()),
                    ("port", port),
                    ("role", "primary".into()),
                    ("cl_waiting", "0".into()),
                    ("sv_active", active.to_string()),
                    ("pool_mode", "transaction".into()),
                ])],
                (Kind::PgCat, "SHOW POOLS") => vec![row(&[
                    ("database", name),
                    ("user", "postgres".into()),
                    ("cl_waiting", "0".into()),
                    ("sv_active", active.to_string()),
                ])],
                (_, "SHOW SERVERS") => {
                    let states = [
                        ("active", active),
                        ("idle", u64::try_from(idle).unwrap()),
                        ("login", pool.logging_in.load(Ordering::SeqCst)),
                    ];
                    let each = |(state, count)| (0..count).map(move |_| state);
                    states.into_iter().flat_map(each).map(server).collect()
                }
                _ => Vec::new(),
            }
        });
        Some(table(&rows.collect::<Vec<_>>()))
    }
}

/// What a configuration says of each pool.
fn definitions(kind: Kind, table: &Table) -> Vec<(String, Value)> {
    match kind {
        Kind::PgCat => table["pools"].as_table().unwrap().clone().into_iter().collect(),
        Kind::PgDog => {
            let databases = table["databases"].as_array().unwrap();
            databases.iter().map(|one| (one["name"].as_str().unwrap().to_owned(), one.clone())).collect()
        }
    }
}

/// The server of a pool.
fn reached(kind: Kind, definition: &Value) -> (&str, u16) {
    let (host, port) = match kind {
        Kind::PgCat => {
            let server = &definition["shards"]["0"]["servers"][0];
            (&server[0], &server[1])
        }
        Kind::PgDog => (&definition["host"], &definition["port"]),
    };
    (host.as_str().unwrap(), u16::try_from(port.as_integer().unwrap()).unwrap())
}

impl Pool {
    fn new(kind: Kind, name: &str, definition: Value) -> Pool {
        let (host, port) = reached(kind, &definition);
        // PgDog's is 5 s; PgCat's user has the last word.
        let user = definition.get("users").map(|users| &users["0"]);
        let checkout_timeout =
            [user, Some(&definition)].into_iter().flatten().find_map(|of| of.get("connect_timeout"));
        let usual = if kind == Kind::PgCat { 1000 } else { 5000 };
        let checkout_timeout =
            checkout_timeout.and_then(Value::as_integer).map_or(usual, |ms| u64::try_from(ms).unwrap());
        Pool {
            name: name.to_owned(),
            host: host.to_owned(),
            port,
            database: name.to_owned(),
            checkout_timeout: Duration::from_millis(checkout_timeout),
            places: Semaphore::new(3),
            idle: Mutex::default(),
            active: AtomicU64::new(0),
            logging_in: AtomicU64::new(0),
            paused: AtomicBool::new(false),
            resumed: Notify::new(),
            definition,
        }
    }

    async fn take(&self) -> TcpStream {
        self.places.acquire().await.unwrap().forget();
        let place = Permit(&self.places);
        let server = loop {
            // It is not checked for liveness.
            let idle = self.idle.lock().unwrap().pop();
            if let Some(server) = idle {
                break server;
            }
            match self.connect().await {
                Some(server) => break server,
                None => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        };
        std::mem::forget(place);
        self.active.fetch_add(1, Ordering::SeqCst);
        server
    }

    fn give_back(&self, server: Option<TcpStream>) {
        self.idle.lock().unwrap().extend(server);
        self.active.fetch_sub(1, Ordering::SeqCst);
        self.places.add_permits(1);
    }

    /// Logs in to the server.
    async fn connect(&self) -> Option<TcpStream> {
        self.logging_in.fetch_add(1, Ordering::SeqCst);
        let _counted = Counted(&self.logging_in);
        let mut server = TcpStream::connect((self.host.as_str(), self.port)).await.ok()?;
        let _ = server.set_nodelay(true);
        let mut startup = 196_608u32.to_be_bytes().to_vec();
        startup.extend(format!("user\0postgres\0database\0{}\0\0", self.database).bytes());
        server.write_u32(u32::try_from(startup.len() + 4).unwrap()).await.ok()?;
        server.write_all(&startup).await.ok()?;
        loop {
            match read(&mut server).await?.0 {
                b'Z' => return Some(server),
                b'E' => return None,
                _ => {}
            }
        }
    }
}

/// Gives its place back if a client goes away while it waits.
struct Permit<'a>(&'a Semaphore);

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.0.add_permits(1);
    }
}

struct Counted<'a>(&'a AtomicU64);

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Sends a query and what the server answers. Returns the state of the transaction, or `None` if the server
/// has gone.
async fn relay(client: &mut (impl AsyncWrite + Unpin), server: &mut TcpStream, query: &[u8]) -> Option<u8> {
    server.write_all(query).await.ok()?;
    let mut answer = Vec::new();
    loop {
        let (kind, body) = read(server).await?;
        answer.extend(message(kind, &body));
        if kind == b'Z' {
            // A client that is gone ends its own conversation.
            let _ = client.write_all(&answer).await;
            return body.first().copied();
        }
    }
}

async fn read(stream: &mut TcpStream) -> Option<(u8, Vec<u8>)> {
    let kind = stream.read_u8().await.ok()?;
    let length = stream.read_u32().await.ok()?;
    let mut body = vec![0; usize::try_from(length).ok()?.checked_sub(4)?];
    stream.read_exact(&mut body).await.ok()?;
    Some((kind, body))
}

fn message(kind: u8, body: &[u8]) -> Vec<u8> {
    let mut message = vec![kind];
    message.extend(u32::try_from(body.len() + 4).unwrap().to_be_bytes());
    message.extend(body);
    message
}

fn ready() -> Vec<u8> {
    message(b'Z', b"I")
}

fn error(text: &str) -> Vec<u8> {
    message(b'E', format!("SFATAL\0VFATAL\0C58000\0M{text}\0\0").as_bytes())
}

/// Rows of text with their names.
fn table(rows: &[BTreeMap<&str, String>]) -> Vec<u8> {
    let Some(first) = rows.first() else {
        return message(b'T', &0u16.to_be_bytes());
    };
    let count = u16::try_from(first.len()).unwrap().to_be_bytes();
    let mut head = count.to_vec();
    for name in first.keys() {
        head.extend(format!("{name}\0").bytes());
        // No table, no column, the type text.
        head.extend([0, 0, 0, 0, 0, 0, 0, 0, 0, 25, 255, 255, 255, 255, 255, 255, 0, 0]);
    }
    let mut answer = message(b'T', &head);
    for row in rows {
        let mut body = count.to_vec();
        for value in row.values() {
            body.extend(u32::try_from(value.len()).unwrap().to_be_bytes());
            body.extend(value.bytes());
        }
        answer.extend(message(b'D', &body));
    }
    answer
}
