#!/bin/bash
# Stands in for systemctl on the machines of production.py: systemctl [FLAG…] enable|start|stop|restart UNIT
#
# It runs a unit's ExecStart with its User, StateDirectory and environment, and ignores all other settings. It does not
# wait for readiness, and does not restart a process that exits. The output is in /var/log/UNIT.log.
set -eu
words=()
for word; do [[ $word = --* ]] || words+=("$word"); done
verb=${words[0]} name=${words[1]}
setting() { sed -n "s/^$1=//p" "/etc/systemd/system/$name.service"; }
pid_file=/run/$name.pid

start() {
  local user state file
  user=$(setting User) state=$(setting StateDirectory) file=$(setting EnvironmentFile)
  [ -z "$state" ] || install -d -o "$user" -g "$user" -m "$(setting StateDirectoryMode)" "/var/lib/$state"
  local script="set -a; $(setting Environment)
    ${file:+. $file}
    exec $(setting ExecStart)"
  local run=(env -i setpriv --reuid "${user:-root}" --regid "${user:-root}" --init-groups sh -ec "$script")
  cd /
  if [ "$(setting Type)" = forking ]; then
    # Such a service writes its own PID file.
    "${run[@]}" < /dev/null &>> "/var/log/$name.log"
  else
    "${run[@]}" < /dev/null &>> "/var/log/$name.log" &
    echo $! > "$pid_file"
  fi
}

stop() {
  [ -e "$pid_file" ] || return 0
  local pid
  pid=$(cat "$pid_file")
  kill "$pid"
  # Nothing reaps the process, so it remains as a zombie. Its files are open until its last thread has exited.
  while grep -qs '^State:.[^Z]' "/proc/$pid"/task/*/status; do sleep 0.05; done
  rm -f "$pid_file"
}

case $verb in
  enable) if [[ " $* " = *" --now "* ]]; then start; fi ;;
  start) start ;;
  stop) stop ;;
  restart) stop; start ;;
  *) echo "tests/systemctl.sh does not know systemctl $*" >&2 && exit 2 ;;
esac
