---
- name: Create the CA on the control host
  ansible.builtin.command:
    argv:
      - "{{ certificates_command }}"
      - pki
      - init
      - --dir
      - "{{ certificates_dir }}/ca"
    creates: "{{ certificates_dir }}/ca/ca.crt"
  delegate_to: localhost
  become: false
  run_once: true

- name: Check for an existing certificate
  ansible.builtin.stat:
    path: "{{ certificates_issued }}/tls.crt"
    get_checksum: false
  register: certificates_before
  delegate_to: localhost
  become: false

- name: Issue the certificate on the control host
  ansible.builtin.command:
    argv:
      - "{{ certificates_command }}"
      - pki
      - issue
      - --dir
      - "{{ certificates_dir }}/ca"
      - --role
      - "{{ certificates_role }}"
      - --name
      - "{{ certificates_name }}"
      - --days
      - "{{ certificates_days }}"
      - --out
      - "{{ certificates_issued }}"
  delegate_to: localhost
  become: false
  throttle: 1
  changed_when: true
  when: >-
    not certificates_before.stat.exists
    or certificates_before.stat.mtime
    < (now().timestamp() - certificates_renew_after_days * 86400)

# In check mode, no certificate was issued, so there may be nothing to copy.
- name: Install the certificate on the host
  when:
    - certificates_dest is defined
    - certificates_before.stat.exists or not ansible_check_mode
  block:
    - name: Create the certificate directory
      ansible.builtin.file:
        path: "{{ certificates_dest }}"
        state: directory
        owner: "{{ certificates_owner }}"
        group: "{{ certificates_group }}"
        mode: "0700"

    - name: Copy the certificates and the key
      ansible.builtin.copy:
        src: "{{ certificates_issued }}/{{ item }}"
        dest: "{{ certificates_dest }}/{{ item }}"
        owner: "{{ certificates_owner }}"
        group: "{{ certificates_group }}"
        mode: "0600"
      diff: false
      loop:
        - ca.crt
        - tls.crt
        - tls.key
