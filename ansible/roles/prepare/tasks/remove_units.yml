---
- name: Remove the generated units and jobs
  ansible.builtin.shell: # noqa: command-instead-of-module
    cmd: |
      set -e
      cd /etc/systemd/system
      for unit in pgleap-haproxy-*.service pgleap-haproxy.socket pgleap-haproxy.service pgleap-backup-*.timer pgleap-subscriber-*.service; do
        [ ! -e "$unit" ] || systemctl disable --quiet --now "$unit"
      done
      for file in *.service.d/zz-pgleap.conf; do
        [ ! -e "$file" ] || { rm "$file" && rmdir --ignore-fail-on-non-empty "${file%/*}"; }
      done
      rm -f pgleap-haproxy* pgleap-backup-* pgleap-subscriber-* pgleap-hold-address.service pgleap-move-links.service \
        pgleap-patroni.service *.wants/pgleap-patroni.service /etc/cron.d/pgleap-backup
      rm -rf /etc/pgleap/exporters
      systemctl daemon-reload
  changed_when: true
