---
# Example: three coordinators, the old and new hosts of two clusters, and a pooler host.
all:
  children:
    pgleap_coordinators: # the first host creates the group
      hosts:
        coord1:
          coordinator_member: 1
        coord2:
          coordinator_member: 2
        coord3:
          coordinator_member: 3
    pgleap_agents:
      hosts:
        db1:
        db2:
        db3:
        db4:
        # On a pooler-only host, the agent runs as the user that owns PgBouncer's configuration.
        pool1:
          agent_user: pgbouncer
          agent_roots:
            - /etc/pgbouncer
