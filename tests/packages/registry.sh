# A registry for the scripts below tests/cluster/isolate.
: "${TEST_BED:?run this below tests/cluster/isolate}"

# serve_registry DIRECTORY: serves registry.example.com on port 443 of this network namespace. The directory keeps its content and its certificate.
serve_registry() {
    mkdir -p "$1"
    [[ -e $1/certificate ]] || quietly openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 365 \
        -subj /CN=registry.example.com -addext subjectAltName=DNS:registry.example.com -keyout "$1/key" -out "$1/certificate"
    cat >/run/registry.yaml <<-END
		version: 0.1
		storage: {filesystem: {rootdirectory: "$1"}}
		http: {addr: ":443", tls: {certificate: "$1/certificate", key: "$1/key"}}
	END
    docker-registry serve /run/registry.yaml &>/run/shared/registry.log &
    disown
    within 30 curl --silent --show-error --insecure https://127.0.0.1/v2/
}

# start_empty_registry: target/registry, for the programs in these namespaces. Like a real registry, it demands a login.
start_empty_registry() {
    unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
    rm -rf target/registry
    htpasswd -nbB user password >/run/htpasswd
    REGISTRY_AUTH='{htpasswd: {realm: test, path: /run/htpasswd}}' serve_registry "$PWD/target/registry"
    echo 127.0.0.1 localhost registry.example.com >/run/hosts
    mount --bind /run/hosts /etc/hosts
    export SSL_CERT_FILE=$PWD/target/registry/certificate DOCKER_CONFIG=/run/docker CARGO_NET_OFFLINE=true
    install -D /dev/stdin $DOCKER_CONFIG/config.json <<<"{\"auths\": {\"registry.example.com\": {\"auth\": \"$(printf user:password | base64)\"}}}"
}
