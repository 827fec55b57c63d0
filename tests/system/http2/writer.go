// Posts the requests on standard input, and prints a result for each: writer URL AUTHORITY IN_FLIGHT. See writers.py.
package main

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"os"
	"strconv"
	"strings"
	"sync"
)

type write struct {
	Value   string
	Headers map[string]string
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func post(client *http.Client, url string, one write) []any {
	request := must(http.NewRequest("POST", url, strings.NewReader(one.Value)))
	for name, value := range one.Headers {
		request.Header.Set(name, value)
	}
	var localPort int
	trace := &httptrace.ClientTrace{GotConn: func(info httptrace.GotConnInfo) {
		localPort = info.Conn.LocalAddr().(*net.TCPAddr).Port
	}}
	response, err := client.Do(request.WithContext(httptrace.WithClientTrace(request.Context(), trace)))
	if err != nil {
		return []any{one.Value, 0, err.Error()}
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil || response.ProtoMajor != 2 {
		return []any{one.Value, 0, fmt.Sprint(response.Proto, err)}
	}
	return []any{one.Value, response.StatusCode, string(body), localPort}
}

func main() {
	url, authority, inFlight := os.Args[1], os.Args[2], must(strconv.Atoi(os.Args[3]))
	var writes []write
	if err := json.NewDecoder(os.Stdin).Decode(&writes); err != nil {
		panic(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile(authority)))
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, ForceAttemptHTTP2: true}}

	slots := make(chan struct{}, inFlight)
	var running sync.WaitGroup
	for _, one := range writes {
		slots <- struct{}{}
		running.Add(1)
		go func(one write) {
			defer running.Done()
			fmt.Printf("%s\n", must(json.Marshal(post(client, url, one))))
			<-slots
		}(one)
	}
	running.Wait()
}
