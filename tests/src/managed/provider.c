/*
 * Stands in for the patches of a managed service. A member of rds_superuser can do what the RDS user guide lists and no
 * grant allows: create event triggers, publications, subscriptions and extensions, and set session_replication_role.
 */
#include "postgres.h"

#include "access/parallel.h"
#include "access/xact.h"
#include "executor/spi.h"
#include "miscadmin.h"
#include "tcop/utility.h"
#include "utils/acl.h"
#include "utils/builtins.h"
#include "utils/guc_tables.h"

PG_MODULE_MAGIC;

#define PROVIDER_OID 10

#if PG_VERSION_NUM >= 140000
#define READ_ONLY(parameter) parameter,
#else
#define READ_ONLY(parameter)
#endif
#if PG_VERSION_NUM < 130000
#define QueryCompletion char
#endif

static ProcessUtility_hook_type next_hook;

static bool is_admin(void)
{
    return !superuser() && has_privs_of_role(GetUserId(), get_role_oid("rds_superuser", true));
}

/* OWNER TO refuses a role that is not a superuser. */
static char *give(const char *catalog, const char *prefix, const char *name, bool is_shared)
{
    const char *database = psprintf("%u", MyDatabaseId);

    return psprintf("WITH given AS (UPDATE pg_catalog.%s SET %sowner = %u WHERE %sname = %s AND %s = %s "
                    "RETURNING tableoid AS class, oid AS id) INSERT INTO pg_catalog.pg_shdepend "
                    "SELECT %s, class, id, 0, 'pg_catalog.pg_authid'::regclass, %u, 'o' FROM given",
                    catalog, prefix, GetUserId(), prefix, quote_literal_cstr(name), is_shared ? "subdbid" : database,
                    database, is_shared ? "0" : database, GetUserId());
}

/* NULL unless the provider runs the statement. Otherwise the SQL that follows it. */
static const char *follow_up(Node *statement)
{
    switch (nodeTag(statement)) {
    case T_CreateEventTrigStmt:
        return give("pg_event_trigger", "evt", ((CreateEventTrigStmt *) statement)->trigname, false);
    case T_CreatePublicationStmt:
        if (!((CreatePublicationStmt *) statement)->for_all_tables)
            return NULL;
        return give("pg_publication", "pub", ((CreatePublicationStmt *) statement)->pubname, false);
#if PG_VERSION_NUM < 160000
    case T_CreateSubscriptionStmt:
        return give("pg_subscription", "sub", ((CreateSubscriptionStmt *) statement)->subname, true);
#endif
    case T_CreateExtensionStmt:
    case T_AlterExtensionStmt:
        return "";
    case T_DropStmt:
        return ((DropStmt *) statement)->removeType == OBJECT_EXTENSION ? "" : NULL;
    default:
        return NULL;
    }
}

static void process_utility(PlannedStmt *plan, const char *text, READ_ONLY(bool is_read_only) ProcessUtilityContext context,
                            ParamListInfo parameters, QueryEnvironment *environment, DestReceiver *receiver,
                            QueryCompletion *completion)
{
    const char *sql = follow_up(plan->utilityStmt);
    bool is_delegated = sql != NULL && is_admin();
    Oid user;
    int flags;

    /* After an error, the rollback restores the user. */
    GetUserIdAndSecContext(&user, &flags);
    if (is_delegated)
        SetUserIdAndSecContext(PROVIDER_OID, flags | SECURITY_LOCAL_USERID_CHANGE);
    next_hook(plan, text, READ_ONLY(is_read_only) context, parameters, environment, receiver, completion);
    if (!is_delegated)
        return;
    SPI_connect();
    SPI_execute(sql, false, 0);
    SPI_finish();
    SetUserIdAndSecContext(user, flags);
}

#if PG_VERSION_NUM < 150000
static bool may_set(int *value, void **extra, GucSource source)
{
    if (source < PGC_S_CLIENT || source == PGC_S_OVERRIDE || InitializingParallelWorker || superuser() || is_admin())
        return true;
    GUC_check_errcode(ERRCODE_INSUFFICIENT_PRIVILEGE);
    GUC_check_errmsg("permission denied to set parameter \"session_replication_role\"");
    return false;
}
#endif

void _PG_init(void)
{
    next_hook = ProcessUtility_hook ? ProcessUtility_hook : standard_ProcessUtility;
    ProcessUtility_hook = process_utility;
#if PG_VERSION_NUM < 150000
    /* Later versions have GRANT SET. */
    for (int at = 0; at < GetNumConfigOptions(); at++) {
        struct config_generic *setting = get_guc_variables()[at];

        if (strcmp(setting->name, "session_replication_role") == 0) {
            setting->context = PGC_USERSET;
            ((struct config_enum *) setting)->check_hook = may_set;
        }
    }
#endif
}
