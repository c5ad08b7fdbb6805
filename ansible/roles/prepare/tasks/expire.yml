---
# The one thing that the cleanup leaves. It needs only pgBackRest, and removes itself with the last old backup.
- name: Look for a finished takeover
  ansible.builtin.stat:
    path: /etc/pgleap/new/patroni.yml.pgleap-disabled
    get_checksum: false
  register: prepare_taken

- name: Look for the script that expires the old backups
  ansible.builtin.stat:
    path: /etc/pgleap/new/expire
    get_checksum: false
  register: prepare_expire

- name: Keep the old backups expiring
  when: prepare_names is defined and prepare_taken.stat.exists and prepare_expire.stat.isreg | default(false)
  vars:
    prepare_name: pgbackrest-expire-{{ prepare_names.cluster }}-{{ (prepare_status.stdout | from_json).operations[0].old_major | int }}
  block:
    # Patroni's user has written it, so it stays that user's file, and is read with that user's privileges.
    - name: Keep the script
      ansible.builtin.shell:
        cmd: >-
          install -d -m 700 -o {{ prepare_expire.stat.uid }} /var/lib/{{ prepare_name }}
          && runuser -u {{ prepare_expire.stat.pw_name | quote }} -- install -m 700 /etc/pgleap/new/expire /var/lib/{{ prepare_name }}/
      changed_when: true

    - name: Write its units
      ansible.builtin.template:
        src: expire.{{ item }}.j2
        dest: /etc/systemd/system/{{ prepare_name }}.{{ item }}
        mode: "0644"
      loop: [service, timer]

    - name: Start its timer
      ansible.builtin.systemd_service:
        name: "{{ prepare_name }}.timer"
        daemon_reload: true
        enabled: true
        state: started
