#!/usr/bin/env bash
# The updater: replaces the outdated pods of the StatefulSet, one at a time, and each only once it can be stopped.
#
# Kubernetes' own rolling update goes by readiness alone. A ready node may be behind again, and a readiness probe that
# asked whether the other nodes can be stopped would take all nodes out of the Service when one fails. So the
# StatefulSet has the strategy OnDelete, and this loop decides. It keeps no state, and can be restarted at any time.
#
# Environment: NAMESPACE, STATEFULSET (also the name of its headless Service), PD and RUTILE_CERTS.
set -uo pipefail
account=/var/run/secrets/kubernetes.io/serviceaccount
server=https://kubernetes.default.svc
pods=api/v1/namespaces/$NAMESPACE/pods

# Calls the Kubernetes API. It prints JSON with one field on each line, and two spaces for each level.
api() { # method path [curl option...]
  printf 'Authorization: Bearer %s' "$(<"$account/token")" |
    curl --silent --show-error --fail-with-body --max-time 30 --cacert "$account/ca.crt" --header @- \
      --header 'Content-Type: application/json' --request "$1" "${@:3}" "$server/$2?pretty=true"
}

# Prints the object, array or value at a path such as status.phase, or nothing. The image has no JSON parser, so this
# goes by the indentation.
field() { # path json
  local json=$2 indent='' name
  for name in ${1//./ }; do
    indent+='  '
    json=$(sed -nE "/^$indent\"$name\": [[{]\$/,/^${indent}[]}]/ p; s/^$indent\"$name\": \"?([^\",[{]+).*/\1/p" <<<"$json")
  done
  echo "$json"
}

# Prints the status of the node's container, indented like a top-level object. A pod can have injected containers too.
node_status() { # pod-json
  field status.containerStatuses "$1" | sed -nE 's/^ {6}//; /^  "name": "node",$/,/^}/ p'
}

# Succeeds only if Kubernetes states that the node's container is not running.
is_stopped() { # pod-json
  local status
  status=$(node_status "$1")
  if [ -n "$status" ]; then
    [ -n "$(field state.waiting "$status")$(field state.terminated "$status")" ]
  else
    [ "$(field status.phase "$1")" = Pending ]
  fi
}

# The following functions name a pod by its uid too, so that they cannot hit its successor.
delete() { # pod uid
  api DELETE "$pods/$1" --output /dev/null --data '{"preconditions": {"uid": "'"$2"'"}}'
}

# An eviction respects the disruption budget, so it cannot coincide with the drain of another node's host.
evict() { # pod uid
  api POST "$pods/$1/eviction" --output /dev/null --data '{"apiVersion": "policy/v1", "kind": "Eviction",
    "metadata": {"name": "'"$1"'"}, "deleteOptions": {"preconditions": {"uid": "'"$2"'"}}}'
}

# Replaces at most one pod, and prints what it has done or what it waits for.
step() {
  local set revision replicas available ordinal name pod answer
  local next='' next_uid='' is_next_ready='' absent=''
  set=$(api GET "apis/apps/v1/namespaces/$NAMESPACE/statefulsets/$STATEFULSET") || return
  revision=$(field status.updateRevision "$set")
  replicas=$(field spec.replicas "$set")
  available=$(field status.availableReplicas "$set")
  if [ -z "$revision" ]; then
    echo "Waiting for the StatefulSet's status."
    return
  fi

  for ((ordinal = 0; ordinal < replicas; ordinal++)); do
    name=$STATEFULSET-$ordinal
    if ! pod=$(api GET "$pods/$name") || [ -n "$(field metadata.deletionTimestamp "$pod")" ]; then
      absent=$name
    elif [ "$(field metadata.labels.controller-revision-hash "$pod")" = "$revision" ]; then
      continue
    elif is_stopped "$pod"; then
      # A stopped pod serves no clients, so it can be replaced at once.
      # This also repairs a cluster that cannot answer because none of its pods starts.
      delete "$name" "$(field metadata.uid "$pod")" && echo "Replacing $name, which is not running."
      return
    elif [ "$is_next_ready" != false ]; then
      # A pod that is not ready goes first, and otherwise the last one.
      next=$name
      next_uid=$(field metadata.uid "$pod")
      is_next_ready=$(field ready "$(node_status "$pod")")
    fi
  done

  if [ -n "$absent" ]; then
    echo "Waiting for $absent to be replaced."
  elif [ -z "$next" ]; then
    echo "All pods have revision $revision, and $available of $replicas are available."
  elif [ "$is_next_ready" != false ] && [ "$available" != "$replicas" ]; then
    echo "Waiting until all pods are available, before $next is replaced."
  elif ! answer=$(rutile ctl --pd "$PD" node can-stop "$next.$STATEFULSET.$NAMESPACE.svc" 2>&1); then
    echo "Waiting until $next can be stopped: $answer"
  elif evict "$next" "$next_uid"; then
    echo "Replacing $next. $answer"
  else
    echo "Waiting until Kubernetes permits the eviction of $next."
  fi
}

trap exit TERM
previous=''
while true; do
  message=$(step 2>&1)
  [ "$message" = "$previous" ] || echo "$(date --utc +%FT%TZ) $message"
  previous=$message
  sleep 5 &
  wait
done
