//! The stable error codes. `core/src/codes/catalogue.toml` explains each of them. Never reuse a number.

use std::fmt;
use std::str::FromStr;

macro_rules! codes {
    ($($name:ident = $number:literal,)*) => {
        /// An error code, written as `PGL-2101`.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
        #[serde(into = "String", try_from = "String")]
        pub enum Code {
            $(#[doc = concat!("PGL-", $number)] $name = $number,)*
        }

        impl Code {
            /// Every code, in ascending order.
            pub const ALL: &[Code] = &[$(Code::$name,)*];
        }
    };
}

/// A text that is not a code of this version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown error code \"{0}\"")]
pub struct UnknownCode(String);

impl Code {
    /// Appends the code to a notice that is only logged or printed, so that `pgleap explain` can be used on it.
    pub fn annotate(self, notice: impl fmt::Display) -> String {
        format!("{notice}  [{self}]")
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PGL-{}", *self as u16)
    }
}

impl FromStr for Code {
    type Err = UnknownCode;

    fn from_str(text: &str) -> Result<Code, UnknownCode> {
        let number = text.strip_prefix("PGL-").and_then(|number| number.parse::<u16>().ok());
        let code = Code::ALL.iter().find(|code| Some(**code as u16) == number);
        code.copied().ok_or_else(|| UnknownCode(text.to_owned()))
    }
}

impl From<Code> for String {
    fn from(code: Code) -> String {
        code.to_string()
    }
}

impl TryFrom<String> for Code {
    type Error = UnknownCode;

    fn try_from(text: String) -> Result<Code, UnknownCode> {
        text.parse()
    }
}

codes! {
    // Checks
    CheckAgents = 1001,
    CheckFleetFile = 1002,
    CheckReach = 1003,
    CheckWaivers = 1004,
    CheckFiles = 1005,
    CheckFence = 1006,
    CheckMinorFaults = 1007,
    CheckCertificates = 1008,
    CheckReplicationSettings = 1009,
    CheckWalRetention = 1010,
    CheckSynchronous = 1011,
    CheckPendingRestart = 1012,
    CheckPgUpgrade = 1013,
    CheckPackages = 1014,
    CheckReplicaIdentity = 1015,
    CheckUnsupportedSchema = 1016,
    CheckTransactions = 1017,
    CheckLeftovers = 1018,
    CheckPoolers = 1019,
    CheckDirectClients = 1020,
    CheckNotReplicated = 1021,
    CheckReindex = 1022,
    CheckCollations = 1023,
    CheckSchedulers = 1024,
    CheckDiskSpace = 1025,
    CheckRehearsal = 1026,
    CheckPatroni = 1027,
    CheckFailoverSlots = 1028,
    CheckPoolerLogins = 1029,
    // Planning and the fleet file
    CheckInterrupted = 1101,
    NoPlan = 1102,
    InvalidFleetFile = 1103,
    ClusterDefinitionInUse = 1104,
    FleetFileChanged = 1105,
    // Checks of an operation in progress
    CheckOperation = 1201,
    CheckOperationNodes = 1202,
    CheckOperationSlots = 1203,
    CheckOperationReplication = 1204,
    CheckOperationFence = 1205,
    // Starting and queueing
    ClusterNotReady = 1301,
    CheckWarnings = 1302,
    ClustersNotReady = 1303,
    OperationExists = 1304,
    ClusterNotInFleet = 1305,
    NoClusterGiven = 1306,
    NothingToStart = 1307,
    QueuedForHost = 1308,
    QueuedForWindow = 1309,
    QueuedForLimit = 1310,
    QueuedForWave = 1311,
    OnHold = 1312,
    QueuedCheckUnavailable = 1313,
    QueuedCheckFailed = 1314,
    PhaseWaitsForWindow = 1315,
    // Blocked steps
    StepAgentUnreachable = 2001,
    SlotWaitsForTransactions = 2002,
    UpgradeDirectoryInUse = 2003,
    StandbyNotRunning = 2004,
    NewDirectoryNotInitialized = 2005,
    // Any step
    ServerDown = 2101,
    ConnectionFailed = 2102,
    PeerAgentUnreachable = 2103,
    UpstreamConnectionFailed = 2104,
    NotPostgres = 2105,
    ServerStartFailed = 2106,
    SystemdStartFailed = 2107,
    WrongServerConfiguration = 2108,
    BinariesMismatch = 2109,
    DirectoryNotPermitted = 2110,
    ProgramFailed = 2111,
    ProgramKilled = 2112,
    StepInterrupted = 2113,
    ProcessesNotTerminated = 2114,
    ProgramMissing = 2115,
    IncompatibleRequest = 2116,
    StepOutputMissing = 2117,
    OutcomeNotRecorded = 2118,
    RecheckFailed = 2119,
    ServerOutage = 2120,
    StepRefused = 2121,
    StaleFencingToken = 2122,
    StatementInterrupted = 2123,
    OtherOperationsDirectory = 2124,
    ForeignDirectory = 2125,
    NodeIsStandby = 2126,
    TooFewSlots = 2127,
    DuplicateObject = 2128,
    StepFailed = 2129,
    // Phase check
    SchemaRestoreFailed = 2201,
    DatabaseUnavailable = 2202,
    SampleRowsRejected = 2203,
    // Phase seed
    PhysicalSlotLostWal = 2301,
    PhysicalSlotDropped = 2302,
    CloneDiskFull = 2303,
    CloneDirectoryNotEmpty = 2304,
    CloneMismatch = 2305,
    CloneConfigurationMissing = 2306,
    CloneDirectoryInUse = 2307,
    StandbyNotStreaming = 2308,
    NoLongerStandby = 2309,
    NewDirectoryUnusable = 2310,
    SettingRejected = 2311,
    LinkModeImpossible = 2312,
    NotFreshCluster = 2313,
    UpgradeCheckFailed = 2314,
    // Phase convert
    CannotPublish = 2401,
    UncapturedDdl = 2402,
    NoReplicaIdentity = 2403,
    MarkerDropped = 2404,
    MarkerMissingInCopy = 2405,
    StandbyRestarted = 2406,
    SeedPromotedEarly = 2407,
    SlotCreationTimeout = 2408,
    SlotInUse = 2409,
    SlotDroppedDuringStep = 2410,
    RecoveryStalled = 2411,
    SeedDiverged = 2412,
    SeedNotFenced = 2413,
    InheritedObjectRemains = 2414,
    PrimaryInRecovery = 2415,
    SlotNotDropped = 2416,
    // Phase upgrade
    UncleanShutdown = 2501,
    NewPrimaryIsStandby = 2502,
    StandbyFilesDiffer = 2503,
    UpgradeDiskFull = 2504,
    UpgradeFailed = 2505,
    NewDirectoryReplaced = 2506,
    RelinkDirectoryInUse = 2507,
    RelinkFilesMismatch = 2508,
    RelinkDirectoryChanged = 2509,
    RelinkLayout = 2510,
    RelinkTransferFailed = 2511,
    NoFilesOffered = 2512,
    CannotFence = 2513,
    FenceOverwritten = 2514,
    FenceIneffective = 2515,
    NotPromoted = 2516,
    NotUpgraded = 2517,
    SchedulerConfigured = 2518,
    SchedulerRunning = 2519,
    PortInUse = 2520,
    DirectoryNotVerified = 2521,
    ExtensionUpdateFailed = 2522,
    ReindexFailed = 2523,
    AnalyzeFailed = 2524,
    // Phase replicate
    PublisherIsStandby = 2601,
    SubscriptionNotCreated = 2602,
    SubscriptionChanged = 2603,
    ReplicationPositionLost = 2604,
    SubscriptionFailing = 2605,
    SubscriptionDisabled = 2606,
    TableSetsDiffer = 2607,
    RowsDiffer = 2608,
    TablesNotCompared = 2609,
    ValidationStalled = 2610,
    ReplicationObjectMissing = 2611,
    HashesIncomparable = 2612,
    StepResyncFailed = 2613,
    // Phase route
    NodeRecordMissing = 2701,
    PoolerNotStaged = 2702,
    PoolerConfigurationFile = 2703,
    SessionPooling = 2704,
    HookFailed = 2705,
    BalancerUnusable = 2706,
    BalancerTooOld = 2707,
    BalancerInUse = 2708,
    BalancerRecordMissing = 2709,
    // Operations that are ready for switchover
    FenceRestored = 3001,
    SubscriberSchedulerEnabled = 3002,
    PrimaryWasFenced = 3003,
    LocalWrites = 3004,
    FailoverNotAdopted = 3005,
    OperationStopped = 3006,
    // Logical replication
    ApplyColumnMissing = 3101,
    ApplyTableMissing = 3102,
    ApplyFailed = 3103,
    ReverseApplyFailed = 3104,
    NoApplyWorker = 3105,
    ReplicationDisabled = 3106,
    ApplyRowsMissing = 3107,
    SubscriberLagging = 3108,
    DdlNotReplicated = 3109,
    DdlStillRunning = 3110,
    TableNotPublished = 3111,
    ResyncInProgress = 3112,
    TableResyncFailed = 3113,
    ReplicationHazard = 3114,
    StateUnknown = 3115,
    // Failover
    SubscriberAhead = 3201,
    FailoverSlotMissing = 3202,
    FailoverUnverified = 3203,
    SubscriptionOnFormerPrimary = 3204,
    PlanWithoutFailover = 3205,
    PoolerNotRedirected = 3206,
    FormerSlotsRemain = 3207,
    // Refused switchovers
    DataNotReplicated = 4001,
    ReplicationUnhealthy = 4002,
    DirectClients = 4003,
    TargetLessDurable = 4004,
    NotReadyForSwitchover = 4005,
    AlreadySwitched = 4006,
    InvalidAccept = 4007,
    PrimaryHostAbandoned = 4008,
    SwitchoverOnHold = 4009,
    OutsideWindow = 4010,
    PrimaryUnreachable = 4011,
    SchemasDiffer = 4012,
    PoolerLoginsFail = 4013,
    SchemasNotCompared = 4014,
    ValidationFoundDifferences = 4015,
    AmbiguousAccept = 4016,
    RewritesNotCompared = 4017,
    OnlyRehearsal = 4018,
    // Switchover attempts that are repeated
    PauseTimeout = 4101,
    LongTransactions = 4102,
    TargetApplying = 4103,
    TargetLagging = 4104,
    ReadsNotSwitched = 4105,
    PauseLimitExceeded = 4106,
    PoolerStillPaused = 4107,
    TargetNotStreaming = 4108,
    // Failed switchover attempts
    AttemptExpired = 4201,
    SessionsNotTerminated = 4202,
    AttemptLeaderChanged = 4203,
    SourceAlreadyFenced = 4204,
    AttemptAgentUnreachable = 4205,
    ReadsSwitchFailed = 4206,
    ReverseSlotsInvalid = 4207,
    PoolerNotPrepared = 4208,
    SequencesDiffer = 4209,
    AttemptTablesDiffer = 4210,
    AttemptSubscriptionDisabled = 4211,
    SourceSubscriptionEnabled = 4212,
    PreparedTransactions = 4213,
    AttemptFenceIneffective = 4214,
    AttemptFenceOverwritten = 4215,
    TargetNotFenced = 4216,
    SourceSchedulerEnabled = 4217,
    TargetSchedulerEnabled = 4218,
    WritesBehindFence = 4219,
    AttemptSlotLost = 4220,
    MarkerInvalid = 4221,
    AttemptPrimaryUnavailable = 4222,
    AttemptLocalWrites = 4223,
    SynchronizedStandbyWait = 4224,
    AttemptFailed = 4225,
    UnloggedTableNotEmpty = 4226,
    // Aborting a switchover attempt
    AbortSourceFenced = 4301,
    AbortTargetNotResumed = 4302,
    AbortPoolerPaused = 4303,
    AbortStaleFencingToken = 4304,
    // Decided switchovers
    TargetStillFenced = 4401,
    DecisionNotRevertible = 4402,
    DecisionReverted = 4403,
    TargetIsStandby = 4404,
    PoolerNotResumed = 4405,
    ReverseReplicationNotStarted = 4406,
    SourceNoLongerFenced = 4407,
    PauseLengthUnknown = 4408,
    // Cancel and finish
    CleanupAgentUnreachable = 5001,
    CleanupServerDown = 5002,
    ReplicaIdentityNotRestored = 5003,
    CleanupSlotNotDropped = 5004,
    CleanupNoPrimary = 5005,
    OriginalHbaMissing = 5006,
    OtherOperationsFence = 5007,
    OriginalHbaRejected = 5008,
    CleanupServerRunning = 5009,
    RoutingNotRestored = 5010,
    CleanupForeignDirectory = 5011,
    NothingToAbandon = 5012,
    HostStillNeeded = 5013,
    AbandonDuringAttempt = 5014,
    ConfirmationRequired = 5015,
    ManualCleanup = 5016,
    CleanupFailed = 5017,
    // Disk space for WAL
    WalDiskLow = 6001,
    WalDiskHold = 6002,
    SlotsReleased = 6003,
    RetryAfterSlotsReleased = 6004,
    VacuumHeldBack = 6005,
    // Coordinators
    NoCoordinator = 6101,
    NoQuorum = 6102,
    LeadershipLost = 6103,
    CoordinatorBusy = 6104,
    MemberUnreachable = 6105,
    MemberWithoutLog = 6106,
    MemberDirectoryChanged = 6107,
    CoordinatorRestored = 6108,
    LogCorrupt = 6109,
    NotAMember = 6110,
    InvalidServeSettings = 6111,
    WrongMember = 6112,
    MembershipChangeRefused = 6113,
    EvenVoters = 6114,
    LogTooNew = 6115,
    LogFailure = 6116,
    ConnectionsRefused = 6117,
    CoordinatorCertificateExpires = 6118,
    ServeFailed = 6119,
    // Agents
    AgentUnreachable = 6201,
    AgentCertificateInvalid = 6202,
    InvalidAgentConfiguration = 6203,
    AgentTooOld = 6204,
    JournalFailure = 6205,
    JournalReplaced = 6206,
    JournalRolledBack = 6207,
    OtherGroup = 6208,
    AgentRestarted = 6209,
    AgentRestartedDuringSwitchover = 6210,
    PauseNotEnded = 6211,
    FenceRecordUnreadable = 6212,
    // Patroni's REST API and settings
    PatroniUndeclared = 7001,
    PatroniUnreachable = 7002,
    WrongPatroni = 7003,
    PatroniReadOnly = 7004,
    PatroniRejected = 7005,
    PatroniTlsFileMissing = 7006,
    PatroniTooOld = 7007,
    PatroniMemberUndeclared = 7008,
    PatroniWouldOverwriteFence = 7009,
    PatroniOverwroteFence = 7010,
    FenceRejectsPatroni = 7011,
    PatroniHbaLineMissing = 7012,
    PatroniMode = 7013,
    PatroniConfigurationNotApplied = 7014,
    PatroniMemberDown = 7015,
    PatroniConfigurationChanged = 7016,
    PatroniHbaSetAgain = 7017,
    OldClusterStaysFenced = 7018,
    ManagedByPatroni = 7019,
    // The new cluster's Patroni
    PatroniFileMismatch = 7101,
    SharedWalArchive = 7102,
    NewWalArchive = 7103,
    PatroniAlreadyRunning = 7104,
    PatroniCommandMissing = 7105,
    PatroniTakeoverFailed = 7106,
    StandbyStoppedAfterTakeover = 7107,
    FenceLostInTakeover = 7108,
    PatroniNotStopped = 7109,
    DcsKeysRemain = 7110,
    PatroniEntriesRemain = 7111,
    NotDecommissioned = 7112,
    // Nodes that Patroni creates
    PatroniTemplateUnusable = 7201,
    PatroniSeedDirectoryNotEmpty = 7202,
    StandbyClusterMismatch = 7203,
    PatroniSeedFailed = 7204,
    PatroniStartedMeanwhile = 7205,
    PatroniSeedStopped = 7206,
    PatroniDoesNotRelease = 7207,
    NodeNotReturned = 7208,
    StandbyClusterKeysRemain = 7209,
    PatroniIncompleteCopy = 7210,
    // Refused commands
    NoSuchOperation = 8001,
    NoOperationStarted = 8002,
    NoSwitchoverYet = 8003,
    StayOnMismatch = 8004,
    WrongOperationState = 8005,
    PermissionDenied = 8006,
    InvalidClientCertificate = 8007,
    CannotHold = 8008,
    NothingOnHold = 8009,
    HostInUse = 8010,
    CaExists = 8011,
    ImportFailed = 8012,
    PlanTooOld = 8013,
    AttemptInProgress = 8014,
    Internal = 8015,
    CommandFailed = 8016,
    RowsNotCopied = 8017,
    CannotCompare = 8018,
    ValidationInterrupted = 8019,
    ResyncFailed = 8020,
    ResyncContinues = 8021,
}
