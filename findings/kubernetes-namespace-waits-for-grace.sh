#!/usr/bin/env bash
# kube-controller-manager and kube-apiserver 1.34.3 over etcd 3.4.16 (conda-forge).
# Expected: terminationGracePeriodSeconds is an upper limit. A deleted namespace goes within seconds of its last pod, whatever that limit is.
# Seen: with a limit of 30 s it does. With a limit of a day, the namespace stays Terminating long after its pod is gone (on a real cluster, for
#   minutes). Any change to the namespace, such as an annotation, ends the wait.
# Why it matters: databases set long grace periods and usually stop in seconds. Tests and preview environments then time out in their clean-up.
# Seen 2026-12-28. Needs micromamba and openssl. Installs into a temporary folder; the servers listen on loopback.
set -euo pipefail
dir=$(mktemp -d)
trap 'jobs -p | xargs -r kill -9; wait 2>/dev/null; rm -rf "$dir"' EXIT
cd "$dir"
port() { python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])'; }
export PATH=$dir/programs/bin:$PATH KUBECONFIG=$dir/kubeconfig KUBECACHEDIR=$dir/cache
etcd=http://127.0.0.1:$(port) api=$(port) token=$(openssl rand -hex 16)
micromamba create --quiet --yes --root-prefix "$dir/mamba" --prefix "$dir/programs" --override-channels -c conda-forge \
  kubernetes-{server,client}=1.34.3 etcd=3.4.16
{
  openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -subj /CN=test -addext subjectAltName=IP:127.0.0.1
  echo "$token,admin,1,system:masters" >users.csv
  kubectl config set-cluster test --server "https://127.0.0.1:$api" --certificate-authority cert.pem
  kubectl config set-credentials test --token "$token"
  kubectl config set-context test --cluster test --user test
  kubectl config use-context test
  etcd --listen-client-urls="$etcd" --advertise-client-urls="$etcd" --listen-peer-urls="http://127.0.0.1:$(port)" &
  kube-apiserver --etcd-servers="$etcd" --bind-address=127.0.0.1 --secure-port="$api" --advertise-address=10.0.0.1 --endpoint-reconciler-type=none \
    --tls-cert-file=cert.pem --tls-private-key-file=key.pem --token-auth-file=users.csv --disable-admission-plugins=ServiceAccount \
    --service-account-issuer=test --service-account-key-file=key.pem --service-account-signing-key-file=key.pem &
  for _ in {1..90}; do kubectl get --raw /readyz && break; sleep 2; done
  kube-controller-manager --kubeconfig=kubeconfig --controllers=namespace --leader-elect=false --secure-port=0 &
} >log 2>&1

results=''
watch_namespace() {
  local start=$SECONDS state=gone
  kubectl wait --for=delete "namespace/$1" --timeout=60s >>log 2>&1 || state=Terminating
  echo "$1: $state $((SECONDS - start)) s after $2"
  results+="$state "
}
for grace in 30 86400; do
  name=grace-$grace
  {
    kubectl create namespace $name
    kubectl -n $name run pod --image=none --overrides='{"spec": {"nodeName": "none", "terminationGracePeriodSeconds": '$grace'}}'
    kubectl delete namespace $name --wait=false
    kubectl -n $name wait pod/pod --for='jsonpath={.metadata.deletionTimestamp}' --timeout=120s
    sleep 15 # the pod's shutdown, after which a kubelet deletes it like this:
    kubectl -n $name delete pod pod --force 2>&1
  } >>log
  watch_namespace $name "its pod was gone"
done
kubectl annotate namespace grace-86400 any=change >>log
watch_namespace grace-86400 "an annotation"
[[ $results == "gone Terminating gone " ]]
