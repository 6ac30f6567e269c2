# Written by the root service of prismesh. Make your changes in /etc/prismesh/config.yaml.
apiservers: ["10.88.0.11:6443"]
ca-data: "-----BEGIN CERTIFICATE-----\nMIIDBTCCAe2gAwIBAgIIAYUiunB2ukYwDQYJKoZIhvcNAQELBQAwFTETMBEGA1UEAxMKa3ViZXJuZXRlczAeFw0yNzAxMDUxNjQ5MTdaFw0zNzAxMDIxNjU0MTdaMBUxEzARBgNVBAMTCmt1YmVybmV0ZXMwggEiMA0GCSqGSIb3DQEBAQUAA4IBDwAwggEKAoIBAQCgc4VCI6xcU+hoSOvMYfcELQ96KZ0CThfkIejvM8p5Wpz1sN1wUvXMGtX9UUT9+0lvwMcPzu+cHYs8xfhgxWKQGrkwWJOg9usSoNyjFVMDcXRol5RRjD9oY8Lq3nFcydieXoKxjl06Jh2JzEPvEIT2c1FlJyY79c5rVeZkkKcvSLel+56bREoMC/ffk47/xtI1MUx3R3k63rWswlsB7gAw14BFZfIu0b8Gy8uputxTzruXTvc82Rbq4I8u+WLWtZE0XZw0yHRpQaPDjsCgBsHLTcZ23o/7AaLOVKqNrJev6MC78btpRx9zEa+b02TdaJ2neMEyubPECbVdCL9iG+w3AgMBAAGjWTBXMA4GA1UdDwEB/wQEAwICpDAPBgNVHRMBAf8EBTADAQH/MB0GA1UdDgQWBBSeAb+ixwfDAJ2e3V7PK3SHAxBdhDAVBgNVHREEDjAMggprdWJlcm5ldGVzMA0GCSqGSIb3DQEBCwUAA4IBAQBpaLZgFAh7E0JS1jOGB3Ye7W1oaBjZD2vteWTAbzs/37vpqUFUYa7Wok8FjdtsMSTheyegqRRnV5GLfipapHp0+dJFiAA42zCBnGPugdJvKr7clrw9Egjqp+he7qt8zWWOSPYcbmiZTd+qwiIwKXE5AvP1QVYnLN0tUcyRRR7BZ4hqW2cZFZr48LtLLbsMflw6WR+0DzchZWu96pIT20DSA6LVAmvnABG2b/YXm46Ev5MY84QAYErtqVPkpl9EZkR17TLKWrAtkmgS4h8PK8NXwks0D2MUCuPQ5+6vLX+lmqX/ijV1gmQoyn3mQbk8NsirUyOTgUrHNMuMJWl0ukrL\n-----END CERTIFICATE-----\n"
cluster: "kubernetes"
former-service-endpoints: ["10.88.0.12:6443"]
keyring-data: "# prismesh signing keyring, one key a line: the first seals and signs, any opens and verifies.\n# Keep it secret and on control-plane nodes only: its holder can sign for all of them.\n# All other nodes need what `prismesh key verify-only` prints.\nprismesh-signing-1:jQpDPrz9Epn3XZMgjQywcTQzFE8o2/q/5yZJW+wg0yQ=\n"
redirect: "10.88.0.10:6443"
seeds: ["10.88.0.12:7447"]
service-endpoints: ["10.88.0.11:6443"]
steer-pods: "10.96.0.1:443"
