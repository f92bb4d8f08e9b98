package tls

import (
	"context"
	"io"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"
)

// The JSON gateway never takes the user from a certificate, neither from the client's nor from the server's, with which
// etcd's gateway connects to itself (CVE-2018-16886, CVE-2020-15136). Here both names belong to users who may do everything.
func TestTheGatewayIgnoresCommonNames(t *testing.T) {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	client := dial(t, config(t, true))
	check := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	for user, role := range map[string]string{"root": "root", "client": "root", "server": "root", "reader": "reader"} {
		_, _ = client.RoleAdd(ctx, role)
		check(client.UserAdd(ctx, user, "secret"))
		check(client.UserGrantRole(ctx, user, role))
	}
	check(client.RoleGrantPermission(ctx, "reader", "a", "", clientv3.PermissionType(clientv3.PermRead)))
	check(client.AuthEnable(ctx))
	defer func() {
		// The certificate still names a user who may do this.
		check(client.AuthDisable(ctx))
		for _, user := range []string{"client", "server", "reader"} {
			check(client.UserDelete(ctx, user))
		}
	}()
	login, err := client.Authenticate(ctx, "reader", "secret")
	check(login, err)

	const empty, denied, invalid = "user name is empty", "permission denied", "invalid auth token"
	browser := http.Client{Transport: &http.Transport{TLSClientConfig: config(t, true)}}
	for _, c := range []struct{ token, key, gateway, grpc string }{
		{"", "a", empty, ""},
		{"", "b", empty, ""},
		{login.Token, "a", "", ""},
		{login.Token, "b", denied, denied},
		{"unknown.1", "a", invalid, invalid},
	} {
		if os.Getenv("CLIENTS_SERVER") != "cored" {
			// etcd rejects everything that comes with a common name, even with a token.
			c.gateway = "CommonName of client sending a request against gateway will be ignored"
		}
		body := `{"key": "` + map[string]string{"a": "YQ==", "b": "Yg=="}[c.key] + `"}`
		request, err := http.NewRequestWithContext(ctx, "POST", "https://"+endpoint+"/v3/kv/range", strings.NewReader(body))
		check(request, err)
		ctx := ctx
		if c.token != "" {
			request.Header.Set("Authorization", c.token)
			ctx = metadata.AppendToOutgoingContext(ctx, "token", c.token)
		}
		response, err := browser.Do(request)
		check(response, err)
		text, err := io.ReadAll(response.Body)
		check(text, err)
		response.Body.Close()
		if (response.StatusCode == 200) != (c.gateway == "") || !strings.Contains(string(text), c.gateway) {
			t.Errorf("gateway, token %q, key %s: %d %s", c.token, c.key, response.StatusCode, text)
		}
		// For gRPC, the certificate identifies the user if there is no token.
		_, err = client.Get(ctx, c.key)
		if (err == nil) != (c.grpc == "") || err != nil && !strings.Contains(err.Error(), c.grpc) {
			t.Errorf("gRPC, token %q, key %s: %v", c.token, c.key, err)
		}
	}
}
